# Three nodes on one machine, to try a cluster: docs/guides/nodes.md, "Docker Compose".
# They have no TLS, so everybody who reaches them can change the cluster. Keep the ports on 127.0.0.1.
name: portwarden

x-node: &node
  image: portwarden:0.11.0
  pull_policy: never
  environment:
    PORTWARDEN_DATA_DIR: /var/lib/portwarden
    PORTWARDEN_BACKUP_DIR: /var/backups/portwarden
    # The peers use host names, because a recreated container can get another IP address.
    PORTWARDEN_JOIN: pw1:7701,pw2:7701,pw3:7701
    # The nodes choose their ids, so one with an empty volume can join again.
    PORTWARDEN_EXPECT: "3"
    PORTWARDEN_LISTEN: 0.0.0.0:7601
    PORTWARDEN_LISTEN_PEER: 0.0.0.0:7701
    PORTWARDEN_LISTEN_HTTP: 0.0.0.0:7801
    PORTWARDEN_INSECURE: "true"
    # The advertised client addresses are those of the host. A command in a container must stay with its own node.
    PORTWARDEN_ONLY_ENDPOINTS: "true"
  # This read succeeds only while the node has contact with a leader that has a quorum.
  healthcheck:
    test: [CMD, /usr/bin/portwarden, worker, list, --timeout=3s]
    interval: 5s
    # A node first reads its log, and waits for the others.
    start_period: 10m
  restart: unless-stopped
  stop_grace_period: 30s
  read_only: true
  cap_drop: [ALL]

services:
  pw1:
    <<: *node
    # All nodes share the image, so only one builds it.
    build:
      context: ..
      dockerfile: deploy/Containerfile
      args: [BUILD_BASE, RUNTIME_BASE]
    command: serve --advertise 127.0.0.1:7601 --advertise-peer pw1:7701
    ports: ["127.0.0.1:7601:7601"]
    volumes: ["pw1:/var/lib/portwarden", "backups1:/var/backups/portwarden"]
  pw2:
    <<: *node
    command: serve --advertise 127.0.0.1:7602 --advertise-peer pw2:7701
    ports: ["127.0.0.1:7602:7601"]
    volumes: ["pw2:/var/lib/portwarden", "backups2:/var/backups/portwarden"]
  pw3:
    <<: *node
    command: serve --advertise 127.0.0.1:7603 --advertise-peer pw3:7701
    ports: ["127.0.0.1:7603:7601"]
    volumes: ["pw3:/var/lib/portwarden", "backups3:/var/backups/portwarden"]

volumes:
  pw1:
  pw2:
  pw3:
  backups1:
  backups2:
  backups3:
