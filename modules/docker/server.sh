# Docker: the daemon runs on both nodes, and the container or Compose project on one.
# shellcheck shell=sh disable=SC2034
ENGINE=docker
ENGINE_OPTIONS=
COMPOSE_FILE_OF_MODULE=${COMPOSE_FILE_OF_MODULE:-}
