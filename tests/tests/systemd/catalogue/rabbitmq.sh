# shellcheck shell=sh disable=SC2034,SC2154 # catalogue.rs reads the variables, and sets $server
# The path of the data contains the host name.
arguments=rabbitmq-server
set_up() {
    echo 'loopback_users = none' > /etc/rabbitmq/rabbitmq.conf
    systemctl enable --now rabbitmq-server
}
store() {
    amqp-declare-queue -s "$server" -d -q "$1"
    amqp-publish -s "$server" -p -r "$1" -b "$1"
}
# The failing command leaves each message unacknowledged, so that it stays in its queue.
list() {
    for queue in first second third; do
        timeout 10 amqp-consume -s "$server" -q "$queue" -c 1 -- sh -c 'cat; echo; exit 1' || :
    done
}
# This client does not wait for publisher confirms.
is_durable() { grep -rqa --include='*.idx' --include='*.jif' --include='*.qs' "$1" /var/lib/rabbitmq/mnesia; }
administer() { understudy exec rabbitmq-server -- rabbitmqctl list_queues | grep first; }
