# shellcheck shell=sh disable=SC2034,SC2154 # catalogue.rs reads the variables, and sets $server
# Mosquitto and OpenLDAP are installed in opposite order on the nodes, so that their IDs differ.
arguments=mosquitto
has_other_ids=true
set_up() {
    case $(uname -n) in node1) order='mosquitto slapd' ;; *) order='slapd mosquitto' ;; esac
    printf 'slapd slapd/%s\n' 'domain string shop.test' 'password1 password secret' 'password2 password secret' |
        debconf-set-selections
    for package in $order; do
        dpkg -i /var/cache/catalogue/"$package"/*.deb
    done
    printf '%s\n' 'listener 1883' 'allow_anonymous true' 'autosave_interval 1' 'autosave_on_changes true' \
        > /etc/mosquitto/conf.d/shop.conf
    systemctl restart mosquitto
}
store() { mosquitto_pub -h "$server" -q 1 -r -t "orders/$1" -m "$1"; }
list() { mosquitto_sub -h "$server" -t 'orders/#' -W 1 || :; }
# Mosquitto saves its database after it has acknowledged the message.
is_durable() { grep -qa "$1" /var/lib/mosquitto/mosquitto.db; }
