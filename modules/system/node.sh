# Keeps the system out of the node's way: it runs none of the node's services, and its SSH server
# answers only at the virtual IPs.
# shellcheck shell=sh
DROP_INS=$APP_RUN/units
SSH_PORT=${SSH_PORT:-22}
# The node's own server occupies SSH_PORT on all addresses.
INNER_SSH_PORT=22022
SSH_TABLE=understudy_ssh_$(printf %s "$MODULE" | tr -c 'A-Za-z0-9_' _)

# Writes the drop-ins that the system's systemd reads. They also apply to units that are installed
# later, and change no file of the system.
write_drop_ins() {
    ssh_addresses=$(list_ssh_addresses)
    # shellcheck disable=SC2154 # set by the calling script
    node_units="$(sed 's/#.*//' "$here/node-units.txt") ${NODE_UNITS:-} console-getty"
    [ -n "$ssh_addresses" ] || node_units="$node_units ssh sshd"

    set --
    for node_unit in $node_units; do
        for unit_type in path service socket timer; do
            set -- "$@" "$DROP_INS/$node_unit.$unit_type.d"
        done
    done
    { rm -rf -- "$DROP_INS" && mkdir -p -- "$@"; } || fail "cannot create $DROP_INS"
    for drop_in_directory; do
        printf '[Unit]\nConditionVirtualization=!container\n' > "$drop_in_directory/understudy.conf" ||
            fail "cannot write to $DROP_INS"
    done

    [ -z "$ssh_addresses" ] || write_ssh_drop_ins
}

# Prints each ADDRESS:PORT on which the system's SSH server listens.
list_ssh_addresses() {
    has_command nft || return 0
    for virtual_ip in ${UNDERSTUDY_VIRTUAL_IPS:-}; do
        case $virtual_ip in
            *:*) print_line "[$virtual_ip]:$INNER_SSH_PORT" ;;
            *) print_line "$virtual_ip:$INNER_SSH_PORT" ;;
        esac
    done
}

# The service is `ssh` on Debian, and `sshd` elsewhere. Each has one of the two variables.
write_ssh_drop_ins() {
    for ssh_name in ssh sshd; do
        mkdir -p -- "$DROP_INS/$ssh_name.service.d" "$DROP_INS/$ssh_name.socket.d"
        print_line "$ssh_addresses" | {
            # shellcheck disable=SC2016 # systemd expands the variables
            printf '[Service]\nExecStart=\nExecStart=/usr/sbin/sshd -D $SSHD_OPTS $OPTIONS'
            while IFS= read -r ssh_address; do printf ' -o ListenAddress=%s' "$ssh_address"; done
            echo
        } > "$DROP_INS/$ssh_name.service.d/understudy.conf"
        {
            printf '[Socket]\nListenStream=\n'
            print_line "$ssh_addresses" | sed 's/^/ListenStream=/'
        } > "$DROP_INS/$ssh_name.socket.d/understudy.conf"
    done
}

# Translates the port after the node's firewall on the way in, and before it on the way out, so that
# the firewall and the connection tracking see only SSH_PORT.
forward_ssh() {
    [ -n "$(list_ssh_addresses)" ] || return 0
    ! nft list table inet "$SSH_TABLE" > /dev/null 2>&1 || return 0

    {
        print_line "add table inet $SSH_TABLE"
        print_line "add chain inet $SSH_TABLE input { type filter hook input priority 500; }"
        print_line "add chain inet $SSH_TABLE output { type filter hook output priority -500; }"
        for virtual_ip in $UNDERSTUDY_VIRTUAL_IPS; do
            case $virtual_ip in *:*) family=ip6 ;; *) family=ip ;; esac
            print_line "add rule inet $SSH_TABLE input $family daddr $virtual_ip tcp dport $SSH_PORT tcp dport set $INNER_SSH_PORT"
            print_line "add rule inet $SSH_TABLE output $family saddr $virtual_ip tcp sport $INNER_SSH_PORT tcp sport set $SSH_PORT"
        done
    } | nft -f - || warn "SSH at the virtual IP reaches the node instead of the system, because nftables has refused the rules"
}

end_ssh_forwarding() {
    # The table is missing if the start has failed early.
    ! has_command nft || nft delete table inet "$SSH_TABLE" 2> /dev/null || :
}
