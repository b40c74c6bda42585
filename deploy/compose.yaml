# See docs/operations/deployment.md. The variables come from the environment, or from the file .env in this folder.
name: pybroker

services:
  pybroker:
    build:
      context: ..
      dockerfile: deploy/Dockerfile
    environment:
      PYBROKER_LOGIN_USER: ${PYBROKER_LOGIN_USER:?give the name of the first user}
      PYBROKER_LOGIN_PASSWORD: ${PYBROKER_LOGIN_PASSWORD:-}
    ports:
      - "127.0.0.1:1883:1883" # without the address, other machines can connect
    volumes:
      - data:/data
    init: true # passes on a signal that arrives before the broker is ready
    restart: unless-stopped
    stop_grace_period: 30s
    ulimits:
      nofile: 131072

volumes:
  data:
