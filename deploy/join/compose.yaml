# A service in three containers that are also its cell. They share one machine, so this survives the loss of a container
# or a volume, but not of the machine. The image `shop` contains your application and synod. First run this here:
#
#   (umask 077; synod secret > synod-secret) && sudo chown 10001 synod-secret
#   docker compose up --detach --wait
#
# The containers serve on ports 8001 to 8003. `docker compose exec shop1 synod status` shows a leader and two followers.
# To deploy or roll back an image, or to change the entrypoint, replace one container at a time. A plain `up` restarts all:
#
#   for name in shop1 shop2 shop3; do
#     docker compose exec $name synod stoppable --reserve --wait 300 && docker compose up --detach --wait $name || break
#   done
#
# For three machines, open the ports in docs/operations/deploy.md, and copy one secret to /etc/shop/synod-secret on each
# machine, with the owner 10001 and the mode 600. Then run this on each machine, instead of Compose:
#
#   sudo docker run -d --name shop --restart unless-stopped --network host --init --stop-timeout 120 \
#     -v /etc/shop/synod-secret:/run/secrets/synod-secret:ro -e SYNOD_SECRET_FILE=/run/secrets/synod-secret \
#     -v shop:/var/lib/synod -e SYNOD_DATA_DIR=/var/lib/synod/data -e SYNOD_JOIN=web1,web2,web3 \
#     shop run shop:app --host 0.0.0.0 --backups /var/lib/synod/backups
#
# Replace such a container only after `sudo docker exec shop synod stoppable --reserve --wait 300` has succeeded.
# See docs/operations/containers.md.
x-shop: &shop
  image: shop
  entrypoint: [synod, run, "shop:app", --host, 0.0.0.0, --backups, /var/lib/synod/backups]
  environment:
    SYNOD_JOIN: shop1,shop2,shop3
    # Behind a proxy, also set FORWARDED_ALLOW_IPS to its address or network. Otherwise, the application sees http.
    SYNOD_SECRET_FILE: /run/secrets/synod-secret
    SYNOD_DATA_DIR: /var/lib/synod/data
  secrets: [synod-secret]
  user: "10001:10001"
  init: true
  read_only: true
  tmpfs: ["/tmp:mode=1777"]  # for large request bodies and `synod backup -`
  cap_drop: [ALL]
  restart: unless-stopped
  stop_grace_period: 120s  # instances take up to 71 s to drain, and the replica waits up to 10 s until the cell can spare it
  healthcheck:  # passes once the container's replica votes and its instance serves
    # No argument may contain a space, because podman 4.3 splits the command there.
    test: [CMD, python3, -c, "r=__import__('urllib.request').request;r.build_opener(r.ProxyHandler({})).open('http://127.0.0.1:8000/.synod/ready')"]
    interval: 5s
    timeout: 5s
    start_period: 10m

# No `depends_on`: a new cell starts only once all three containers are running.
services:
  shop1:
    <<: *shop
    hostname: shop1
    ports: ["127.0.0.1:8001:8000"]
    volumes: ["shop1:/var/lib/synod"]
  shop2:
    <<: *shop
    hostname: shop2
    ports: ["127.0.0.1:8002:8000"]
    volumes: ["shop2:/var/lib/synod"]
  shop3:
    <<: *shop
    hostname: shop3
    ports: ["127.0.0.1:8003:8000"]
    volumes: ["shop3:/var/lib/synod"]

volumes:
  shop1:
  shop2:
  shop3:

secrets:
  synod-secret:
    file: ./synod-secret
