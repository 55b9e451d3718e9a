# shellcheck shell=sh
# The steps of catalogue.rs that are the same for all entries.

prepare_node() {
    echo "127.0.1.1 $(uname -n)" >> /etc/hosts
    # Written files are reported after five seconds instead of ten minutes.
    mkdir -p /etc/systemd/system/understudy.service.d
    printf '[Service]\nEnvironment=UNDERSTUDY_TEST_TRACE=5\n' > /etc/systemd/system/understudy.service.d/trace.conf
    systemctl daemon-reload
    systemctl restart understudy
    start_writer
}

# The bystander shares its account with some entries. It counts in a file that stays open and in one
# that it reopens, exits at the first error, and is never restarted.
start_writer() {
    cat > /usr/local/bin/bystander << 'END'
exec > /var/lib/bystander/open
while sleep 0.5; do
    echo "$1 $((count += 1))"
    echo "$1 $count" >> /var/lib/bystander/reopened
done
END
    systemd-run -u bystander -p User=www-data -p StateDirectory=bystander sh -e /usr/local/bin/bystander "$(uname -n)"
}

# Succeeds if the bystander is still writing, and its files have exactly this node's lines.
check_writer() {
    for file in /var/lib/bystander/open /var/lib/bystander/reopened; do
        timeout 30 sh -c "until [ \$(wc -l < $file) -gt $(wc -l < $file) ]; do sleep 0.1; done"
        awk -v node="$(uname -n)" '$0 != node " " NR { print FILENAME ":" NR ": " $0; exit 1 }' $file
    done
}

# Usage: write_canary MODULE UNIT...
# Writes an unreplicated file from within one of the services.
write_canary() {
    # Some templates run their servers in transient units instead.
    directory=/srv/canary-$1 launched="understudy-app-$1-*"
    shift
    mkdir -p "$directory"
    group=$(systemctl show --value -p ControlGroup "$@" "$launched" | grep '\.service$' | tail -n 1)
    # The tracer identifies a writer only while that exists.
    sh -ec 'echo $$ > "$0"; echo data > "$1"; sleep 1' "/sys/fs/cgroup${group:?}/cgroup.procs" "$directory/file"
}

# Prints the status, and fails unless it names all canaries.
print_status_with_canaries() {
    understudy status --json | tee /run/status.json
    for directory in /srv/canary-*; do grep -qF "$directory" /run/status.json; done
}
