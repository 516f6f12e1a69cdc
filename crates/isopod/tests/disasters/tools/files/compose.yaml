name: blog
services:
  web:
    image: registry.test/busybox:$TAG
    command: [/start, site]
    expose: [8080]
    environment: {PORT: 8080, DB_HOST: db, DB_PASSWORD: $PASSWORD, TITLE: $TITLE}
    stop_grace_period: 2s
  db:
    image: registry.test/busybox:$DATABASE_TAG
    command: [/start, database]
    expose: [5432]
    environment: {PORT: 5432, DB_PASSWORD: $PASSWORD}
    volumes: ["$DATA:/data"]
    stop_grace_period: 2s
volumes:
  data:
