# Lets apt in the system request a recovery point. It creates a file in a shared directory, for
# which a path unit of the node waits.
# shellcheck shell=sh
POINT_UNIT=${SYSTEM_UNIT%.service}-point
POINT_DIRECTORY=$APP_RUN/point
POINT_MOUNT=/run/understudy-point
APT_HOOK=/etc/apt/apt.conf.d/50understudy-point

# Prints the options that systemd-nspawn needs for the hook, or nothing if there is none.
prepare_package_hook() {
    [ -d "$ROOT${APT_HOOK%/*}" ] && has_command understudy || return 0
    { rm -rf -- "$POINT_DIRECTORY" && mkdir -m 700 -- "$POINT_DIRECTORY"; } || fail "cannot create $POINT_DIRECTORY"

    cat > "$POINT_DIRECTORY/hook" << END || fail "cannot write to $POINT_DIRECTORY"
cd $POINT_MOUNT && rm -f result && : > request || exit
for _ in \$(seq 600); do
    if [ -e result ]; then exec cat result >&2; fi
    sleep 0.1
done
echo "understudy: warning: the node has not confirmed a recovery point" >&2
END
    print_line "DPkg::Pre-Invoke { \"sh $POINT_MOUNT/hook || true\"; };" > "$APP_RUN/apt.conf" ||
        fail "cannot write to $APP_RUN"
    chmod 644 "$APP_RUN/apt.conf"

    # The result is moved into place, so that no link in the shared directory is followed.
    cat > "$APP_RUN/make-point" << 'END' || fail "cannot write to $APP_RUN"
rm -rf -- "$2/request"
understudy package-hook 0 --inside "$1" > "$2.result" 2>&1
mv -fT -- "$2.result" "$2/result"
END
    systemctl is-active --quiet "$POINT_UNIT.path" ||
        systemd-run --quiet --collect --unit="$POINT_UNIT" --property=StartLimitIntervalSec=0 \
            --path-property="PathExists=$POINT_DIRECTORY/request" \
            /bin/sh "$APP_RUN/make-point" "$MODULE" "$POINT_DIRECTORY" >&2 || {
        warn "apt in the system causes no recovery point, because $POINT_UNIT.path has not started"
        return 0
    }
    print_line "--bind=$POINT_DIRECTORY:$POINT_MOUNT --bind-ro=$APP_RUN/apt.conf:$APT_HOOK"
}

end_package_hook() {
    # The unit is missing if the start has failed early. Waiting would deadlock during a shutdown.
    ! systemd_is_running || systemctl stop --no-block "$POINT_UNIT.path" 2> /dev/null || :
}
