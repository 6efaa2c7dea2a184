# One metaserver and three servers in separate containers, so that they restart independently.
# See README.md in this directory for instructions.
name: tandem

x-process: &process
  image: tandem
  build:
    context: ../..
    dockerfile: tools/packaging/Containerfile
  # "on-failure" does not survive a reboot. See README.md for how to stop the cluster.
  restart: always
  # Allows a server to hand over its primary replicas before it exits.
  stop_grace_period: 5m
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  ulimits:
    nofile: 65536

# This directory is mounted rather than cluster.toml itself: editors replace the file when they save
# it, and a single-file mount would keep showing the old one.
services:
  certs:
    <<: *process
    profiles: [setup]
    restart: "no"
    entrypoint: ["/usr/bin/tandem-certs"]
    command: ["init", "--config", "/etc/tandem/cluster.toml"]
    volumes: ["./:/etc/tandem:ro", "certs:/etc/tandem/certs"]

  meta:
    <<: *process
    command: ["--role", "meta", "--config", "/etc/tandem/cluster.toml"]
    volumes: ["./:/etc/tandem:ro", "certs:/etc/tandem/certs:ro", "meta:/var/lib/tandem"]

  server-1:
    <<: *process
    command: ["--role", "server", "--id", "1", "--config", "/etc/tandem/cluster.toml"]
    volumes: ["./:/etc/tandem:ro", "certs:/etc/tandem/certs:ro", "server-1:/var/lib/tandem"]

  server-2:
    <<: *process
    command: ["--role", "server", "--id", "2", "--config", "/etc/tandem/cluster.toml"]
    volumes: ["./:/etc/tandem:ro", "certs:/etc/tandem/certs:ro", "server-2:/var/lib/tandem"]

  server-3:
    <<: *process
    command: ["--role", "server", "--id", "3", "--config", "/etc/tandem/cluster.toml"]
    volumes: ["./:/etc/tandem:ro", "certs:/etc/tandem/certs:ro", "server-3:/var/lib/tandem"]

volumes:
  certs:
  meta:
  server-1:
  server-2:
  server-3:
