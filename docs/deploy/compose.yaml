# Three members with TLS, and a gateway at http://127.0.0.1:8500. See docs/containers.md.
# For one machine only: if all three volumes are lost, this file makes a new, empty cluster.

x-container: &container
  build:
    context: ../..
    dockerfile: docs/deploy/Dockerfile
    args: {BASE: "${PAXOSKV_BASE:-python:3.13-slim}"}
  read_only: true
  tmpfs: [/tmp]  # for `import`, and for backups
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-server: &server
  <<: *container
  restart: unless-stopped
  stop_grace_period: 30s
  depends_on:
    cert: {condition: service_completed_successfully}
  healthcheck:
    test:  # not with urllib, which would ask the `http_proxy` that Docker may set
      - CMD
      - python3
      - -c
      - |
        import http.client, sys
        server = http.client.HTTPConnection("127.0.0.1", 9331)
        server.request("GET", "/readyz")
        sys.exit(server.getresponse().status != 200)
    interval: 10s
    start_period: 2m

x-member: &member
  <<: *server
  # Caches and buffers grow under load. At 128 MiB, a member is killed again and again.
  mem_limit: 1g

x-cluster: &cluster
  PAXOSKV_CLUSTER: "${PAXOSKV_MEMBERS:-kv-0:3331,kv-1:3331,kv-2:3331}"
  PAXOSKV_CA: /tls/ca.pem

x-member-environment: &member-environment
  <<: *cluster
  PAXOSKV_CLIENT_CA: /tls/client-ca.pem

# Only these containers see the keys of the CAs. Each run renews its certificates.
x-issuer: &issuer
  <<: *container
  entrypoint: [sh, -ec]
  working_dir: /data
  network_mode: none

services:
  # `client` has all rights: it is for `bootstrap`, the gateway, `token add` and `members`.
  # Without -u, members could read client-ca.pem while it is empty, and disconnect their clients.
  cert:
    <<: *issuer
    command:
      - |
        paxoskv cert /data kv-0 kv-1 kv-2 kv-3 kv-4 client --full
        paxoskv cert /data backup --read-all
        cp -u ca.pem client-ca.pem kv-?.* client.* /tls
        cp -u ca.pem backup.* /backup-tls
    volumes: ["ca:/data", "tls:/tls", "backup-tls:/backup-tls"]

  kv-0:
    <<: *member
    environment:
      <<: *member-environment
      PAXOSKV_ADDRESS: kv-0:3331
      PAXOSKV_CERT: /tls/kv-0.pem
      PAXOSKV_KEY: /tls/kv-0.key
    volumes: ["data-0:/data", "tls:/tls:ro"]

  kv-1:
    <<: *member
    environment:
      <<: *member-environment
      PAXOSKV_ADDRESS: kv-1:3331
      PAXOSKV_CERT: /tls/kv-1.pem
      PAXOSKV_KEY: /tls/kv-1.key
    volumes: ["data-1:/data", "tls:/tls:ro"]

  kv-2:
    <<: *member
    environment:
      <<: *member-environment
      PAXOSKV_ADDRESS: kv-2:3331
      PAXOSKV_CERT: /tls/kv-2.pem
      PAXOSKV_KEY: /tls/kv-2.key
    volumes: ["data-2:/data", "tls:/tls:ro"]

  kv-3:
    <<: *member
    profiles: [five]
    environment:
      <<: *member-environment
      PAXOSKV_ADDRESS: kv-3:3331
      PAXOSKV_CERT: /tls/kv-3.pem
      PAXOSKV_KEY: /tls/kv-3.key
    volumes: ["data-3:/data", "tls:/tls:ro"]

  kv-4:
    <<: *member
    profiles: [five]
    environment:
      <<: *member-environment
      PAXOSKV_ADDRESS: kv-4:3331
      PAXOSKV_CERT: /tls/kv-4.pem
      PAXOSKV_KEY: /tls/kv-4.key
    volumes: ["data-4:/data", "tls:/tls:ro"]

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

  # For `docker compose run`. Its certificate may read every key, and write none.
  backup:
    <<: *container
    command: [paxoskv, backup, "-"]
    # `up` only builds the image. If `run` had to, the builder's output would get into the backup.
    deploy: {replicas: 0}
    logging: {driver: none}  # or Docker would copy every value to its log
    environment:
      <<: *cluster
      PAXOSKV_CERT: /tls/backup.pem
      PAXOSKV_KEY: /tls/backup.key
    volumes: ["backup-tls:/tls:ro"]

  # For each application, copy the next two services and their volume.
  app-cert:
    <<: *issuer
    profiles: [app]
    command: ["paxoskv cert /data app --write app/; cp -u ca.pem app.* /tls"]
    depends_on:
      cert: {condition: service_completed_successfully}
    volumes: ["ca:/data", "app-tls:/tls"]

  app:
    <<: *container  # your own image
    profiles: [app]
    command: [paxoskv, scan, app/]
    user: "10001:10001"  # the owner of app.key
    depends_on:
      app-cert: {condition: service_completed_successfully}
    environment:
      <<: *cluster
      PAXOSKV_CERT: /tls/app.pem
      PAXOSKV_KEY: /tls/app.key
    volumes: ["app-tls:/tls:ro"]

volumes:
  ca: {}
  tls: {}
  backup-tls: {}
  app-tls: {}
  data-0: {}
  data-1: {}
  data-2: {}
  data-3: {}
  data-4: {}
