# podman needs no daemon.
# shellcheck shell=sh disable=SC2034
ENGINE=podman
# podman-restart.service would start a stopped container at boot, and before version 5.1 the policy
# cannot be changed afterwards.
ENGINE_OPTIONS=--restart=no
