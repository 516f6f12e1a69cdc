name: diary
services:
  diary:
    image: registry.test/busybox:1
    command: [/start]
    restart: unless-stopped
    stop_grace_period: 2s
    ports: ["8080:8080"]
    volumes: ["/srv/diary:/data"]
