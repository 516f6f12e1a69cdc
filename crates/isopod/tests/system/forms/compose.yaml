# The site of the scenario, with placeholders in capitals.
name: blog
services:
  web:
    image: IMAGE_NAME
    command: [/start]
    environment: {THEME: THEME_NAME}
    ports: ["8081:80"]
    volumes: ["posts:/data"]
    restart: always
    stop_grace_period: 1s
volumes: {posts: {}}
