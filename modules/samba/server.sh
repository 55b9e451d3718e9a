# Functions for the Samba file server. It is started directly instead of through the distribution's
# unit, so that it has the same name on both nodes. Samba stores its users and its identity under
# that name.
# Reads SMB_CONFIG, SMB_NAME, SMB_DIRECTORY, SMB_OPLOCKS.
# shellcheck shell=sh
SMB_CONFIG=${SMB_CONFIG:-/etc/samba/smb.conf}
CHECK_SECONDS=${CHECK_SECONDS:-4}
# The distributions' units of the same server.
SMB_UNITS="smbd.service smb.service"
# Lists the name and UID of each user, in the replicated directory that contains the state directory.
ACCOUNTS_FILE=understudy-accounts

processes() {
    session_pids smbd smbd
    # The RPC helpers, started when a client looks up names or shares, run in their own session.
    filter_servers "$(filter_by_program "$(echo /proc/[0-9]*)" samba-dcerpcd 'rpcd_*')" root '*'
}

# Prints the configuration that wraps SMB_CONFIG, which can override the settings before `include`.
#
# smbd does not pass command-line options to its helpers, so a file is needed. Under the host name,
# the helpers would assign users different SIDs than smbd, and ACLs would match no user.
#
# Writes are applied in arrival order, so an interrupted copy has no holes and can be resumed.
configuration() {
    cat << END
[global]
aio write size = 0
oplocks = ${SMB_OPLOCKS:-yes}
level2 oplocks = ${SMB_OPLOCKS:-yes}
include = $SMB_CONFIG
[global]
netbios name = $SMB_NAME
END
}

# setting NAME: prints the effective value in SMB_CONFIG.
setting() { run_with_timeout "$CHECK_SECONDS" root testparm -s --parameter-name="$1" "$SMB_CONFIG" 2> /dev/null; }
# Uses Samba's internal messaging, because an SMB request would need an account.
is_responding() { [ -n "$(pid_of_launched smbd)" ] && timeout -k 1 "$CHECK_SECONDS" smbcontrol --configfile="$SMB_CONFIG" smbd ping > /dev/null 2>&1; }

check_settings() {
    require_replicated SMB_DIRECTORY "$SMB_DIRECTORY"
    for smb_parameter in "state directory" "private dir"; do
        check_replicated "Samba's '$smb_parameter' (users, passwords, server identity)" "$(setting "$smb_parameter")"
    done
    [ "$(setting "strict sync")" != No ] ||
        report_dangerous_setting "strict sync" no "a client's flush is acknowledged before the data is on disk" "set strict sync = yes in $SMB_CONFIG"
}

# drop_in_of UNIT: prints the path of the file that blocks the unit.
drop_in_of() { print_line "/run/systemd/system/$1.d/understudy-samba-$MODULE.conf"; }

# A start of the distribution's unit would take the module's server for its own, and terminate it.
# Unlike a mask, a drop-in leaves the unit loaded, which `unprotect` requires. It tests for its own
# file, so its removal takes effect without a reload.
block_units() {
    for smb_unit in $SMB_UNITS; do
        unit_exists "$smb_unit" || continue
        smb_drop_in=$(drop_in_of "$smb_unit")
        {
            mkdir -p -- "${smb_drop_in%/*}" &&
                printf '[Unit]\nAssertPathExists=!%s\n' "$smb_drop_in" > "$smb_drop_in" &&
                systemctl daemon-reload
        } || warn "could not block $smb_unit: do not start it while the module runs"
        # The other name is an alias.
        break
    done
}

unblock_units() {
    for smb_unit in $SMB_UNITS; do
        rm -f -- "$(drop_in_of "$smb_unit")" || warn "$smb_unit cannot start until you remove $(drop_in_of "$smb_unit")"
    done
}

# Samba stores a SID for each server name, and tools that read only SMB_CONFIG use that of the host.
# Their changes, such as a group mapping, reach the server only if both SIDs are equal. A name that
# has no SID therefore gets that of the other, which also keeps the ACLs of an existing server valid.
align_server_identity() {
    if ! smb_host=$(setting "netbios name") || ! smb_keys=$(list_secret_keys); then
        warn "cannot list the server's SIDs: run net and pdbedit with -s $APP_RUN/smb.conf"
    elif ! has_sid "$smb_host"; then
        copy_sid "$APP_RUN/smb.conf" "$SMB_CONFIG"
    elif ! has_sid "$SMB_NAME"; then
        copy_sid "$SMB_CONFIG" "$APP_RUN/smb.conf"
    fi
}

list_secret_keys() {
    smb_private=$(setting "private dir") || return 1
    [ -e "$smb_private/secrets.tdb" ] || return 0
    run_with_timeout "$CHECK_SECONDS" root dbwrap_tool --configfile="$SMB_CONFIG" --persistent "$smb_private/secrets.tdb" listkeys
}

# has_sid NAME: also accepts the name at the length of a NetBIOS name, so that no SID is replaced.
has_sid() { print_line "$smb_keys" | grep -qixF -e "SECRETS/SID/$1" -e "$(printf SECRETS/SID/%.15s "$1")"; }

# copy_sid SOURCE TARGET: both are configuration files. `getlocalsid` creates a missing SID.
copy_sid() {
    smb_sid=$(run_with_timeout "$CHECK_SECONDS" root net -s "$1" getlocalsid) &&
        run_with_timeout "$CHECK_SECONDS" root net -s "$2" setlocalsid "${smb_sid##* }" && return
    warn "cannot copy the server's SID: run net and pdbedit with -s $APP_RUN/smb.conf"
}

# Prints the path and the name of each share that is not a printer, separated by a tab. [homes] has no
# path by default. It counts only if it is writable, because Debian installs a read-only one.
list_shares() {
    smb_shares=$(run_with_timeout "$CHECK_SECONDS" root testparm -s "$SMB_CONFIG" 2> /dev/null) || return 1
    if [ "$(setting "usershare max shares")" != 0 ] && [ -d "$(setting "usershare path")" ]; then
        smb_shares=$smb_shares$NEWLINE$(run_with_timeout "$CHECK_SECONDS" root net -s "$SMB_CONFIG" usershare info --long) || return 1
    fi
    print_line "$smb_shares" | awk '
        function finish() {
            if (name == "homes" && path == "" && is_writable) path = "/home"
            if (path != "" && !is_printer && name != "global") print path "\t" name
        }
        /^\[.*\]$/ { finish(); name = substr($0, 2, length($0) - 2); path = ""; is_printer = is_writable = 0 }
        /^\tprintable = Yes$/ { is_printer = 1 }
        /^\tread only = No$/ { is_writable = 1 }
        sub(/^\t?path ?= ?/, "") { path = $0 }
        END { finish() }'
}

check_shares() {
    smb_shares=$(list_shares) || report_unlocated_files "cannot list the shares in $SMB_CONFIG: run testparm and 'net usershare info --long' for details"
    print_line "$smb_shares" | while IFS='	' read -r smb_path smb_share; do
        [ -z "$smb_path" ] || check_replicated "the share '$smb_share'" "$smb_path"
    done
}

# find_replicated_directory PATH: prints the one that contains PATH, if any.
find_replicated_directory() {
    directories | while IFS= read -r smb_root; do
        [ -n "$smb_root" ] || continue
        case $(real_path "$1")/ in "$(real_path "$smb_root")"/*) print_line "$smb_root" ;; esac
    done | head -n 1
}

# Samba's users are replicated, but their Unix accounts are not. The list lets the secondary check
# its own accounts without opening Samba's databases.
record_accounts() {
    smb_state=$(find_replicated_directory "$(setting "state directory")")
    # check_settings reports that case.
    [ -n "$smb_state" ] || return 0
    smb_accounts=$(run_with_timeout "$CHECK_SECONDS" root pdbedit -s "$SMB_CONFIG" --list 2> /dev/null) || {
        report_unexamined "cannot list Samba's users, so their accounts are not compared: run 'pdbedit --list' for details"
        return 0
    }

    # pdbedit prints this UID for a user whose account has been deleted.
    smb_accounts=$(print_line "$smb_accounts" | cut -s -d : -f 1,2 | grep -v ':4294967295$' | LC_ALL=C sort)
    if is_in_volume "$smb_state" || ! is_root_controlled "$smb_state"; then
        report_uncompared_accounts "$smb_accounts"
        return 0
    fi

    [ "$smb_accounts" != "$(cat "$smb_state/$ACCOUNTS_FILE" 2> /dev/null)" ] || return 0
    (umask 077 && edit_file root "$smb_state/$ACCOUNTS_FILE" printf '%s\n' "$smb_accounts") ||
        report_unexamined "cannot write $smb_state/$ACCOUNTS_FILE, so the accounts of Samba's users are not compared: check its file system"
}

# is_in_volume PATH: PATH must be replicated.
is_in_volume() { [ -n "${UNDERSTUDY_VOLUMES:-}" ] && ! stat -f -c %T -- "$1" | grep -q '^fuse'; }

# report_uncompared_accounts ACCOUNTS: names the first user that the module does not list. It replaces
# the list of `record_accounts` where the secondary cannot read or trust that.
report_uncompared_accounts() {
    smb_user=$(print_line "$1" | cut -s -d : -f 1 | grep -m 1 -vxF -e "$(print_line "${DRIFT_USERS:-}" | tr ' ' '\n')") || return 0
    report_unexamined "the secondary cannot check the account of Samba's user $smb_user, because $smb_state is in a volume or writable by users other than root. Add the user to both owners and DRIFT_USERS in module.toml"
}

# Names the first user in the list of `record_accounts` whose account differs on this node. testparm
# cannot locate the list, because it fails on the secondary if it has to open Samba's registry.
report_missing_accounts() {
    directories | while IFS= read -r smb_root; do
        smb_list=$smb_root/$ACCOUNTS_FILE
        is_root_controlled "$smb_list" || continue
        # One query for all users. It fails if one of them is unknown.
        smb_missing=$(cut -s -d : -f 1 "$smb_list" | xargs -rd '\n' getent passwd -- | cut -d : -f 1,3 |
            grep -vixFf - "$smb_list" | grep -m 1 :) || continue
        report_obstacle "Samba's user ${smb_missing%:*} (UID ${smb_missing#*:}) has no account with that UID: create it with useradd --uid"
    done
}

# Called by `audit` while the application is running on this node.
audit_application() {
    if ! is_root_controlled "$SMB_CONFIG"; then
        report_problem "users other than root can write $SMB_CONFIG, so the server is not checked, and cannot start again on this node. Run: chown root $SMB_CONFIG; chmod go-w $SMB_CONFIG"
        return
    fi
    check_settings
    check_shares
    record_accounts
}
