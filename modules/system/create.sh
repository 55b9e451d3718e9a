# Creates the system from SOURCE. An interrupted creation begins again.
# shellcheck shell=sh
STORAGE=${SYSTEM_DIRECTORY:-}
ROOT=$STORAGE/root
SOURCE=${SOURCE:-none}
DEBIAN_MIRROR=${DEBIAN_MIRROR:-}
# Exists once ROOT is a whole system, which is then never created again.
COMPLETE_FILE=$STORAGE/complete
NEW_ROOT=$STORAGE/root.new
DEBIAN_PACKAGES=adduser,ca-certificates,dbus,iproute2,procps,systemd,systemd-sysv

create_system() {
    if [ ! -d "$ROOT" ]; then
        print_line "creating the system from $SOURCE"
        { rm -rf --one-file-system -- "$NEW_ROOT" && mkdir -m 755 -- "$NEW_ROOT"; } || fail "cannot create $NEW_ROOT"
        case $SOURCE in
            /*) import_source ;;
            *[!a-z]*) fail "SOURCE = \"$SOURCE\" is neither an absolute path nor a Debian release, such as trixie" ;;
            *) install_debian ;;
        esac
        refuse_shared_ids
        prepare_root "$NEW_ROOT"
        { sync -f -- "$NEW_ROOT" && mv -T -- "$NEW_ROOT" "$ROOT"; } || fail "cannot complete $ROOT"
    fi
    mark_complete
}

mark_complete() {
    { touch -- "$COMPLETE_FILE" && sync -- "$COMPLETE_FILE" "$STORAGE"; } || fail "cannot create $COMPLETE_FILE"
}

import_source() {
    [ -e "$SOURCE" ] || fail "$SOURCE does not exist on this node: start the module on the node that has it"
    case $(real_path "$STORAGE")/ in
        "$(real_path "$SOURCE" | sed 's,/$,,')"/*) fail "$SOURCE contains the new system: to move this server in, use 'understudy protect --system'" ;;
    esac
    require_root_controlled "$SOURCE"

    if [ -d "$SOURCE" ]; then
        cp --archive --no-target-directory -- "$SOURCE/." "$NEW_ROOT"
    else
        tar --extract --numeric-owner --acls --xattrs --xattrs-include='*' --file="$SOURCE" --directory="$NEW_ROOT"
    fi || fail "cannot copy $SOURCE (see above): it must be a directory or a tar archive that fits into $STORAGE"
}

install_debian() {
    require_command debootstrap "install debootstrap, or set SOURCE to a directory or an archive"
    run_debootstrap debootstrap --foreign --variant=minbase --include="$DEBIAN_PACKAGES" \
        "$SOURCE" "$NEW_ROOT" ${DEBIAN_MIRROR:+"$DEBIAN_MIRROR"}
    reserve_ids_of_node
    run_debootstrap chroot "$NEW_ROOT" /debootstrap/debootstrap --second-stage

    # shellcheck disable=SC2016 # the inner shell expands the variables
    chroot "$NEW_ROOT" /bin/sh -ec '
        apt-get clean
        rm -f /etc/hostname /etc/machine-id
        sed -i -E "s/^([UG]ID_MIN\s+)1000/\12000/" /etc/login.defs
        . /etc/os-release
        echo "deb ${1:-http://deb.debian.org/debian} $VERSION_CODENAME main" > /etc/apt/sources.list
        [ -n "$1" ] || echo "deb http://security.debian.org/debian-security $VERSION_CODENAME-security main" >> /etc/apt/sources.list
    ' configure "$DEBIAN_MIRROR" || fail "cannot configure the new installation (see above)"
}

# The mount namespace removes debootstrap's mounts even if it is killed.
run_debootstrap() {
    debootstrap_output=$(unshare --mount "$@" 2>&1) ||
        fail "debootstrap has failed: $(print_line "$debootstrap_output" | tail -n 2)"
}

# Gives the unpacked installation the system accounts of this node, without passwords and members, so
# that no package assigns their IDs to others. Later accounts get IDs that a node rarely reaches.
reserve_ids_of_node() {
    for account_table in passwd group; do
        # shellcheck disable=SC2016 # awk and the inner shell expand the variables
        {
            chroot "$NEW_ROOT" /bin/cat "/usr/share/base-passwd/$account_table.master"
            awk -F : -v OFS=: '$3 >= 100 && $3 < 1000 { $2 = "*"; if (NF == 4) $4 = ""; print }' "/etc/$account_table"
        } | awk -F : '!name[$1]++ && !id[$3]++' | chroot "$NEW_ROOT" /bin/sh -c 'cat > "/etc/$0"' "$account_table" ||
            fail "cannot write /etc/$account_table of the new installation"
    done

    printf '%s\n' FIRST_SYSTEM_UID=500 FIRST_SYSTEM_GID=500 FIRST_UID=2000 FIRST_GID=2000 |
        chroot "$NEW_ROOT" /bin/sh -c 'cat > /etc/adduser.conf' || fail "cannot write /etc/adduser.conf of the new installation"
}

# A user of the node could control the processes that have its ID.
refuse_shared_ids() {
    system_accounts=$(chroot "$NEW_ROOT" /bin/cat /etc/passwd) ||
        fail "$SOURCE is not the root of a Linux system for this processor: /bin and /etc must be at its top"
    shared_ids=$(print_line "$system_accounts" | awk -F : '
        NR == FNR { if (!($3 in node)) node[$3] = $1; next }
        $3 != 0 && !seen[$3]++ && $3 in node && node[$3] != $1 {
            printf "%s (%s in the system, %s here) ", $3, $1, node[$3]
        }' /etc/passwd -)
    [ -z "$shared_ids" ] || fail "these user IDs belong to different accounts: ${shared_ids}- change one account of each with usermod --uid, and the owners of its files"
}

# prepare_root DIRECTORY: gives the system an identity that is the same on both nodes.
prepare_root() {
    chroot "$1" /bin/sh -c 'test -x /usr/lib/systemd/systemd || test -x /lib/systemd/systemd' ||
        fail "the system has no systemd: install it in the source"

    # shellcheck disable=SC2154 # set by the calling script
    NAME=${SYSTEM_HOSTNAME:-} DEFAULT_NAME=$(printf %s "$MODULE" | tr '_.' '-') \
        MACHINE_ID=$(tr -d - < /proc/sys/kernel/random/uuid) \
        NODE_ADDRESSES=${NODE_ADDRESSES:-} ADDRESS=$(print_line "${UNDERSTUDY_VIRTUAL_IPS:-127.0.1.1}" | cut -d ' ' -f 1) \
        chroot "$1" /bin/sh -eu < "$here/prepare.sh" || fail "cannot prepare the system (see above)"
}
