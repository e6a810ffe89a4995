# A cell of one replica for development, and a program that uses it. See docs/operations/containers.md.
services:
  cell:
    image: synod
    hostname: cell
    command: [up, --data-dir, /var/lib/synod/data]
    env_file: synod.env
    environment:
      SYNOD_JOIN: cell
    volumes: ["cell:/var/lib/synod"]
    healthcheck:
      test: [CMD, synod, ls, /]
      interval: 5s
      start_period: 1m
  worker:  # replace the image and the entrypoint with your own
    image: synod
    entrypoint: [python3, -c, "import synod; print(synod.DistributedSystem(['node1']).update('runs', lambda runs: runs + 1, default=0))"]
    env_file: synod.env
    environment:
      SYNOD_CELL: cell
    depends_on:
      cell: {condition: service_healthy}

volumes:
  cell:
