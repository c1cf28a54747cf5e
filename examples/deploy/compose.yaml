# Three nodes on one machine, to try a cluster out. If the machine fails, all three do.

name: bank

x-node: &node
  image: bank
  build:
    context: ../..
    dockerfile: examples/deploy/Dockerfile
  environment:
    # All nodes have the same settings. Each takes its id from its hostname: bank-0 is node 1.
    PEERS: 1=bank-0:7001,2=bank-1:7001,3=bank-2:7001
    # Docker forwards a published port to the container's own address, not to its loopback.
    ADMIN: 0.0.0.0:9001
    HTTP: 0.0.0.0:8080
    SECRET: /run/secrets/cluster
  secrets: [cluster]
  # Without this, a node that stopped because of a fault stays down.
  restart: unless-stopped
  # The leader first hands over. Docker's default is 10 s, and then it kills.
  stop_grace_period: 30s
  healthcheck:
    # Not /readyz: without a majority, no node is ready. Tools that restart unhealthy containers would restart them all.
    test: [CMD, curl, -fsS, -o, /dev/null, "http://127.0.0.1:9001/livez"]
    interval: 10s
    timeout: 5s
    retries: 6
    # A start reads the snapshot and the log first.
    start_period: 5m
  ulimits:
    # Each client has a connection, and each connection is an open file.
    nofile: 65536
  # What an attacker who takes over the process can do: write the node's data, and talk to the network.
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging:
    # Docker's default never deletes logs. They would fill the disk, and then the nodes stop.
    driver: local

services:
  bank-0:
    <<: *node
    hostname: bank-0
    # Each node has a volume of its own. In a shared one, only the first node would start.
    volumes: ["bank-0:/data"]
    # On loopback, because these ports have no password, and Docker opens published ports in the firewall.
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
    # Compose mounts the file as it is, so user 10001 must be able to read it. To change the secret, write into this file. If
    # you put another file in its place, the nodes see the old one until they restart.
    file: ./cluster.secret
