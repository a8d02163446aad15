# Three members with TLS, and a gateway at http://127.0.0.1:8500. See docs/containers.md.
# For one machine only: if all three volumes are lost, this file makes a new, empty cluster.

x-container: &container
  build:
    context: ../..
    dockerfile: docs/deploy/Dockerfile
    args: {BASE: "${PAXOSKV_BASE:-python:3.13-slim}"}
  read_only: true
  tmpfs: [/tmp]  # for `import` and `inspect`
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-server: &server
  <<: *container
  restart: unless-stopped
  stop_grace_period: 30s
  depends_on:
    cert: {condition: service_completed_successfully}
  healthcheck:
    test: [CMD, python3, -c, "import urllib.request as r; r.urlopen('http://127.0.0.1:9331/readyz')"]
    interval: 10s
    start_period: 2m

x-cluster: &cluster
  PAXOSKV_CLUSTER: kv-0:3331,kv-1:3331,kv-2:3331
  PAXOSKV_CA: /tls/ca.pem

services:
  # Each `up` renews the certificates. Only this container sees the key of the CA.
  cert:
    <<: *container
    command:
      - sh
      - -ec
      - paxoskv cert /data kv-0 kv-1 kv-2 client; cd /data; cp ca.pem kv-* client.* /tls
    network_mode: none
    volumes: ["ca:/data", "tls:/tls"]

  kv-0:
    <<: *server
    environment:
      <<: *cluster
      PAXOSKV_ADDRESS: kv-0:3331
      PAXOSKV_CERT: /tls/kv-0.pem
      PAXOSKV_KEY: /tls/kv-0.key
    volumes: ["data-0:/data", "tls:/tls:ro"]

  kv-1:
    <<: *server
    environment:
      <<: *cluster
      PAXOSKV_ADDRESS: kv-1:3331
      PAXOSKV_CERT: /tls/kv-1.pem
      PAXOSKV_KEY: /tls/kv-1.key
    volumes: ["data-1:/data", "tls:/tls:ro"]

  kv-2:
    <<: *server
    environment:
      <<: *cluster
      PAXOSKV_ADDRESS: kv-2:3331
      PAXOSKV_CERT: /tls/kv-2.pem
      PAXOSKV_KEY: /tls/kv-2.key
    volumes: ["data-2:/data", "tls:/tls:ro"]

  # It changes nothing if the cluster exists.
  bootstrap:
    <<: *container
    command: [paxoskv, bootstrap, --timeout, "120"]
    depends_on: [kv-0, kv-1, kv-2]
    environment: &client
      <<: *cluster
      PAXOSKV_CERT: /tls/client.pem
      PAXOSKV_KEY: /tls/client.key
    volumes: ["tls:/tls:ro"]

  # --insecure allows plain HTTP, which is published on loopback only. Clients still need a token.
  gateway:
    <<: *server
    command: [paxoskv, gateway, --listen, "0.0.0.0:8500", --insecure, --metrics, "0.0.0.0:9331"]
    environment: *client
    ports: ["127.0.0.1:${PAXOSKV_GATEWAY_PORT:-8500}:8500"]
    volumes: ["tls:/tls:ro"]

volumes: {ca: {}, tls: {}, data-0: {}, data-1: {}, data-2: {}}
