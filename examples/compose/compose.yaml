# examples/two-services as a Compose project:
#   sudo isopod compose up --host web-redis=web-redis.home.arpa
name: two-services

services:
  web-mongo:
    image: docker.io/library/nginx:1.29
    restart: unless-stopped
    ports: ["8080:80"]
    networks: [default, mongo]
    depends_on: [mongo]

  mongo:
    # Needs a processor with AVX, or ARMv8.2. On others, such as a Raspberry Pi 4, try mongo:4.4.18.
    image: docker.io/library/mongo:8
    environment:
      # With the image's own value, MongoDB crashes or refuses to start on many kernels since Linux 6.19.
      GLIBC_TUNABLES: glibc.pthread.rseq=1
    restart: unless-stopped
    networks: [mongo]
    volumes: ["mongo:/data/db"]

  web-redis:
    image: docker.io/library/nginx:1.29
    restart: unless-stopped
    ports: ["8081:80"]
    networks: [default, redis]
    depends_on:
      redis: {condition: service_healthy}

  redis:
    image: docker.io/library/redis:8
    restart: unless-stopped
    networks: [redis]
    volumes: ["redis:/data"]
    healthcheck:
      test: [CMD, redis-cli, ping]
      interval: 5s

  client:
    image: docker.io/library/busybox:1.37
    restart: unless-stopped
    init: true
    depends_on: [web-mongo, web-redis]
    command:
      - /bin/sh
      - -c
      - |
        while true; do
          for service in web-mongo web-redis; do
            if timeout 3 wget -q -O /dev/null "http://$$service/"; then
              echo "$$service: reached by name"
            else
              echo "$$service: NOT reached"
            fi
          done
          sleep 5
        done

# The databases have no passwords, so each is reachable only from its own web server.
networks:
  mongo: {internal: true}
  redis: {internal: true}

volumes:
  mongo:
  redis:
