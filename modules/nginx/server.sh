# nginx: program and unit names, and the command that runs it without a unit.
# shellcheck shell=sh disable=SC2034
PRODUCT=nginx
PROGRAM=nginx
PROCESS_NAMES=nginx
UNITS=nginx.service
# Graceful shutdown: each worker exits after its current request.
GRACEFUL_SIGNAL=QUIT

test_configuration() { nginx -t -q ${WEB_CONFIG:+-c "$WEB_CONFIG"}; }
launch_server() { launch web root nginx ${WEB_CONFIG:+-c "$WEB_CONFIG"} -g 'daemon off;'; }
