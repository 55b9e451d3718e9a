# Apache: program and unit names, and the command that runs it without a unit.
# shellcheck shell=sh disable=SC2034
PRODUCT=Apache
PROGRAM=apache2
PROCESS_NAMES="apache2 httpd"
UNITS="apache2.service httpd.service"
# Graceful shutdown: each worker exits after its current request.
GRACEFUL_SIGNAL=WINCH

if ! command -v apache2 > /dev/null 2>&1; then
    PROGRAM=httpd
fi
# Debian's configuration refers to variables that this file defines.
if is_root_controlled /etc/apache2/envvars; then
    # The file reads variables that may be unset.
    set +u
    # shellcheck disable=SC1091 # installed by Debian's apache2 package
    . /etc/apache2/envvars
    set -u
fi

test_configuration() {
    [ ! -e /etc/apache2/envvars ] || require_root_controlled /etc/apache2/envvars
    if [ -n "${APACHE_RUN_DIR:-}" ]; then
        mkdir -p "$APACHE_RUN_DIR"
        # This directory is in /run/lock, which is world-writable.
        claim_directory "${APACHE_RUN_USER:-root}" 755 "$(real_path "${APACHE_LOCK_DIR:-$APACHE_RUN_DIR}")"
    fi
    "$PROGRAM" ${WEB_CONFIG:+-f "$WEB_CONFIG"} -t
}
launch_server() { launch web root "$PROGRAM" ${WEB_CONFIG:+-f "$WEB_CONFIG"} -DFOREGROUND; }
