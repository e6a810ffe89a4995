# Patroni 4.1 with synchronous replication, and a synod cell as its ZooKeeper. See docs/operations/postgresql.md.
# This file has no secrets, and is the same on every server. Patroni reads it together with cell.yml, which prepare.py
# writes. patroni.service supplies the server's name and addresses.
scope: shop
namespace: /patroni

zookeeper:
  use_ssl: true
  verify: true
  cacert: /etc/patroni/cell-ca.pem
  # Only Patroni and the cell's operators can read or change Patroni's znodes.
  set_acls:
    user=patroni: [ALL]

# This API can restart a server and move the primary, so it accepts only callers that have the servers' key.
restapi:
  listen: 0.0.0.0:8008
  certfile: /etc/patroni/db.crt
  keyfile: /etc/patroni/db.key
  cafile: /etc/patroni/db.crt
  verify_client: required
ctl:
  certfile: /etc/patroni/db.crt
  keyfile: /etc/patroni/db.key
  cacert: /etc/patroni/db.crt

bootstrap:
  initdb: [encoding: UTF8, data-checksums]
  # Patroni copies this section to the cell at its first start. Afterward, change it with `patronictl edit-config`.
  dcs:
    # A commit waits for one standby, and Patroni promotes only that standby. `patronictl failover` can override this,
    # and then loses acknowledged writes.
    synchronous_mode: true
    # With two servers, keep false: true would stop all writes while either server is down, also after a failover.
    # With three servers, set true: every acknowledged write is then on two disks, but a failover takes longer.
    synchronous_mode_strict: false
    # A silent primary is replaced after ttl seconds. Patroni's minimum is 20. The cell's session.timeout_ms_max, which
    # is 60 s by default, must not be lower, or a standby could be promoted before the primary has stepped down.
    ttl: 20
    loop_wait: 5
    retry_timeout: 7
    # The primary stays the primary during an outage of the cell, as long as it reaches all other servers.
    failsafe_mode: true
    postgresql:
      use_pg_rewind: true  # a former primary comes back as a standby
      parameters:
        max_connections: 100
        # A standby that stays away cannot fill the primary's disk. Beyond this limit, it needs `patronictl reinit`.
        max_slot_wal_keep_size: 8GB

postgresql:
  listen: 0.0.0.0:5432
  bin_dir: /usr/lib/postgresql/15/bin
  data_dir: /var/lib/postgresql/patroni
  pgpass: /var/lib/postgresql/patroni.pgpass
  use_unix_socket: true
  use_unix_socket_repl: true
  parameters:
    unix_socket_directories: /run/postgresql
    ssl: "on"
    ssl_cert_file: /etc/patroni/db.crt
    ssl_key_file: /etc/patroni/db.key
    ssl_ca_file: /etc/patroni/db.crt
  # These roles have no passwords. The superuser logs in only locally, and the servers show each other their certificate.
  authentication:
    superuser:
      username: postgres
    replication:
      username: replicator
      sslmode: verify-full
      sslrootcert: /etc/patroni/db.crt
      sslcert: /etc/patroni/db.crt
      sslkey: /etc/patroni/db.key
    rewind:
      username: rewinder
      sslmode: verify-full
      sslrootcert: /etc/patroni/db.crt
      sslcert: /etc/patroni/db.crt
      sslkey: /etc/patroni/db.key
  # No line accepts a plaintext connection from the network.
  pg_hba:
    - local all postgres peer
    - local replication replicator peer map=local
    - hostssl replication replicator all cert map=servers
    - hostssl postgres rewinder all cert map=servers
    - hostssl all postgres all reject
    - hostssl all all all scram-sha-256
  pg_ident:
    - local postgres replicator
    - servers patroni replicator
    - servers patroni rewinder
