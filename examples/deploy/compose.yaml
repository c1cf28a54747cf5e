# A three-node cluster on one machine, for evaluation. It does not survive a machine failure.

name: bank

x-environment: &environment
  # The cluster name. Set it in `.env` before the first start, because it cannot change.
  SIXBELLS_CLUSTER: ${BANK_CLUSTER:-}
  # Each node finds its entry by its host name.
  SIXBELLS_REPLICAS: &replicas bank-0:7001,bank-1:7001,bank-2:7001
  # Listen on all interfaces, because published ports do not reach the container's loopback.
  SIXBELLS_ADMIN: 0.0.0.0:9001
  HTTP: 0.0.0.0:8080
  HTTP_TOKEN_FILE: /run/secrets/http
  SIXBELLS_SECRET: /run/secrets/cluster
  # For the CLI: `docker compose exec bank-0 sixbells why`.
  SIXBELLS_AT: *replicas
  # For the recovery procedures in docs/containers.md. Empty values have no effect.
  SIXBELLS_SKIP: ${SIXBELLS_SKIP:-}
  SIXBELLS_ACCEPT_REPLAY: ${SIXBELLS_ACCEPT_REPLAY:-}
  SIXBELLS_RECOVER: ${SIXBELLS_RECOVER:-}

x-node: &node
  # Without `image`, each service gets its own tag. Concurrent builds of one tag can fail with
  # "image already exists". The builds share their layers, so the example is compiled only once.
  build:
    context: ../..
    dockerfile: examples/deploy/Dockerfile
    # Set these in the environment or in `.env` to use other base images, such as a mirror's.
    args: [BUILD_IMAGE, RUNTIME_IMAGE]
  environment: *environment
  secrets: [cluster, http]
  # Restart a node that exits after a fatal error.
  restart: unless-stopped
  # Allow time for a leadership transfer. By default, Docker kills the process after 10 s.
  stop_grace_period: 30s
  healthcheck:
    # Do not use /readyz here. It fails on every node during quorum loss, so tools that restart
    # unhealthy containers would restart the whole cluster.
    test: [CMD, curl, -fsS, -o, /dev/null, "http://127.0.0.1:9001/livez"]
    interval: 10s
    timeout: 5s
    retries: 6
    # Allow time to load the snapshot and replay the log.
    start_period: 5m
  ulimits:
    # Each client connection uses a file descriptor, and `connections_max` is 10,000. A container
    # does not start if this exceeds a hard limit that the engine may not raise.
    nofile: 16384
  # Limit a compromised process to its data directory and the network.
  read_only: true
  tmpfs: [/tmp] # Holds a backup on its way in or out.
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging:
    # The default driver never rotates logs, so they would eventually fill the disk.
    driver: local

services:
  bank-0:
    <<: *node
    hostname: bank-0
    # Each node needs its own volume, because it locks its data directory.
    volumes: ["bank-0:/data"]
    # Publish on loopback only: the admin port has no authentication, neither port has TLS, and Docker's
    # published ports bypass the host firewall.
    ports: ["127.0.0.1:9001:9001", "127.0.0.1:8081:8080"]
  bank-1:
    <<: *node
    hostname: bank-1
    volumes: ["bank-1:/data"]
    ports: ["127.0.0.1:9002:9001", "127.0.0.1:8082:8080"]
  bank-2:
    <<: *node
    hostname: bank-2
    volumes: ["bank-2:/data"]
    ports: ["127.0.0.1:9003:9001", "127.0.0.1:8083:8080"]

volumes:
  bank-0:
  bank-1:
  bank-2:

secrets:
  cluster:
    # Compose bind-mounts this file, so user 10001 must be able to read it. To rotate the secret, edit
    # the file in place. If you replace the file, the nodes see the old one until they restart.
    file: ./cluster.secret
  http:
    file: ./http.secret # A node reads it only when it starts.
