# Functions for the Samba file server. It is started directly instead of through the distribution's
# unit, so that it has the same name on both nodes. Samba stores its users and its identity under
# that name.
# Reads SMB_CONFIG, SMB_NAME, SMB_DIRECTORY, SMB_OPLOCKS.
# shellcheck shell=sh
SMB_CONFIG=${SMB_CONFIG:-/etc/samba/smb.conf}
CHECK_SECONDS=${CHECK_SECONDS:-4}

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

# Called by `audit` while the application is running on this node.
audit_application() {
    check_settings
}
