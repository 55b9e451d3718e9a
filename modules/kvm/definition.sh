# Keeps the definition of a libvirt guest in STATE and in KVM_XML.
#
# A definition has two authors: libvirt, and whoever edits KVM_XML. libvirt's changes are saved in
# KVM_XML, and every start defines the guest from that file. Saving periodically is not enough: after
# a snapshot or a block commit, the old definition names the wrong image. libvirt therefore writes
# directly to a replicated file while the guest runs (see `attach_definition`).
# shellcheck shell=sh
# libvirt's latest definition. A crash can truncate it, because libvirt writes it in place.
LATEST_XML=$STATE/latest.xml
# KVM_XML and libvirt's definition when they last agreed. A difference shows which has changed.
AGREED_FILE_XML=$STATE/agreed-file.xml
AGREED_LIBVIRT_XML=$STATE/agreed-libvirt.xml
# The name of the node that ran the guest last.
LAST_NODE=$STATE/node
# An edit that conflicted with a change by libvirt has this prefix.
CONFLICT_PREFIX=$STATE/conflict-
# The definition that was used in place of a truncated LATEST_XML has this prefix.
FALLBACK_PREFIX=$STATE/fallback-

LIBVIRT_XML=/etc/libvirt/qemu/$KVM_GUEST.xml
# This node's LIBVIRT_XML as these scripts left it. It is not replicated, so that a restore of the
# directory does not make libvirt's definition appear changed.
LEFT_XML=$LIBVIRT_XML.understudy

# ---- saving --------------------------------------------------------------------------------------

# Copies this node's definition to local.xml. Fails if libvirt has none.
read_local_definition() { read_definition "$LIBVIRT_XML" "$SCRATCH/local.xml"; }

# Records local.xml in LEFT_XML.
record_local_definition() {
    # libvirt does not flush its rename. If a power cut undid it, an old definition would seem new.
    sync -- "${LIBVIRT_XML%/*}" || fail "cannot flush ${LIBVIRT_XML%/*}: check its disk"
    store_copy "$SCRATCH/local.xml" "$LEFT_XML"
}

# Makes local.xml the latest definition of the guest.
adopt_local_definition() {
    store_copy "$SCRATCH/local.xml" "$LATEST_XML"
    store_line "$LAST_NODE" "${UNDERSTUDY_NODE:-}"
    record_local_definition
}

# Saves libvirt's latest definition in KVM_XML if it has changed. If the file has been edited too,
# libvirt's version wins, because it describes the images that the guest has written.
save_latest_definition() {
    latest=$SCRATCH/latest.xml
    read_definition "$LATEST_XML" "$latest" || return 0
    ! is_same "$latest" "$AGREED_LIBVIRT_XML" || return 0

    if is_same "$KVM_XML" "$latest" || is_same "$KVM_XML" "$AGREED_LIBVIRT_XML"; then
        : # The file contains only what libvirt has written.
    elif is_same "$KVM_XML" "$AGREED_FILE_XML"; then
        # The edit is in effect, but libvirt has dropped its comments.
        store_copy "$KVM_XML" "$STATE/last-edit.xml"
    else
        conflict=$CONFLICT_PREFIX$(timestamp).xml
        store_copy "$KVM_XML" "$conflict"
        warn "$(describe_conflict "$conflict")"
    fi

    if grep -q " passwd='" "$latest"; then
        chmod go-r -- "$KVM_XML" || fail "cannot hide the password in $KVM_XML from other users: check its disk"
    fi
    store_copy "$latest" "$KVM_XML"
    store_copy "$latest" "$AGREED_FILE_XML"
    store_copy "$latest" "$AGREED_LIBVIRT_XML"
    print_line "saved libvirt's definition of $KVM_GUEST in $KVM_XML"
}

# describe_conflict FILE
describe_conflict() {
    print_line "$KVM_XML was edited while libvirt changed $KVM_GUEST too. libvirt's version is in effect, and the edited one is kept as $1. Repeat the edit with 'virsh edit $KVM_GUEST', and delete that file"
}

# Saves the definition of a guest that is running on this node, or was until now.
save_definition() {
    is_definition_replicated || return 0
    prepare_state_directory

    # The guest may have been started by an operator, or by a version that saved nothing.
    if read_local_definition && ! is_definition_attached && ! is_same "$SCRATCH/local.xml" "$LEFT_XML"; then
        if [ ! -e "$AGREED_FILE_XML" ] && is_newer "/run/libvirt/qemu/$KVM_GUEST.pid" "$KVM_XML"; then
            store_copy "$KVM_XML" "$AGREED_FILE_XML"
        fi
        # This comes first, because LAST_NODE tells the other node that there is nothing to wait for.
        save_local_state
        adopt_local_definition
    fi
    save_latest_definition
    ! read_local_definition || save_local_state
}

# is_newer FILE OTHER: compares the times of modification.
is_newer() { [ -e "$1" ] && [ -n "$(find -H "$1" -maxdepth 0 -newer "$2")" ]; }

# Copies the state of the running guest that is not redirected yet.
save_local_state() {
    for_each_local_firmware "$SCRATCH/local.xml" copy_original
    for kind in snapshot checkpoint; do
        if is_local_state "$(locate_metadata "$kind")"; then
            copy_original "$(locate_metadata "$kind")" "$STATE/${kind}s"
        fi
    done
}

# ---- redirecting libvirt's writes ----------------------------------------------------------------

# shellcheck disable=SC3013 # every Linux sh supports -ef
is_definition_attached() { [ "$LIBVIRT_XML.new" -ef "$LATEST_XML" ]; }

# Makes libvirt write and flush each change to LATEST_XML before virsh returns.
#
# libvirt has no hook for this, and its directory is shared by all guests. It writes GUEST.xml.new,
# flushes it, renames it to GUEST.xml, and tries to unlink the first name. LATEST_XML is mounted on
# both names, which are hard links to one file. rename(2) then succeeds without effect, and the
# mount prevents the unlink. This is no documented interface, so it is tried out at every start.
attach_definition() {
    ln -- "$LIBVIRT_XML" "$LIBVIRT_XML.new" &&
        mount --bind -- "$LATEST_XML" "$LIBVIRT_XML" &&
        mount --bind -- "$LATEST_XML" "$LIBVIRT_XML.new" &&
        run_virsh define "$SCRATCH/local.xml" &&
        is_definition_attached &&
        head -n 1 "$LATEST_XML" | grep -q '^<!--'
}

# unmount_lazily PATH: fails if PATH is no mount point. It works even if the engine hangs.
unmount_lazily() { umount --lazy --no-canonicalize --internal-only -- "$1" 2> /dev/null; }

detach_definition() {
    unmount_lazily "$LIBVIRT_XML.new" || :
    unmount_lazily "$LIBVIRT_XML" || :
    # shellcheck disable=SC3013 # every Linux sh supports -ef
    if [ "$LIBVIRT_XML.new" -ef "$LIBVIRT_XML" ]; then
        rm -f -- "$LIBVIRT_XML.new"
    fi
}

# Removes all mounts, without accessing the replicated directory.
detach_guest() {
    [ -e "$LEFT_XML" ] || return 0
    detach_definition

    # The link lets a guest that is started without understudy find its TPM state.
    tpm_directory=$(locate_tpm_state "$LEFT_XML")
    if grep -q "\.state/tpm [^ ]*/${tpm_directory##*/} " /proc/self/mountinfo && unmount_lazily "$tpm_directory"; then
        rmdir -- "$tpm_directory" && ln -sT -- "$STATE/tpm" "$tpm_directory"
    fi
}

# Saves the definition of a guest that has stopped, and returns it to libvirt's own file.
release_definition() {
    if ! is_definition_attached; then
        detach_guest
        return
    fi
    detach_guest

    if read_definition "$LATEST_XML" "$SCRATCH/latest.xml"; then
        virsh_quick define "$SCRATCH/latest.xml" > /dev/null ||
            fail "libvirt could not update $LIBVIRT_XML. The next start of the module does that"
        read_local_definition && record_local_definition
    fi
}

# ---- starting ------------------------------------------------------------------------------------

is_latest_truncated() { [ -e "$LATEST_XML" ] && ! read_definition "$LATEST_XML" "$SCRATCH/latest.xml"; }

# describe_fallback FILE
describe_fallback() {
    print_line "a crash interrupted libvirt while it changed $KVM_GUEST, so the guest was defined from $KVM_XML, which can lack the last changes that were made with virsh. Repeat those that are missing, and delete $1"
}

# Saves what libvirt has changed since KVM_XML was last written. A change of the stopped guest counts
# only on the node that ran it last, and only if it is based on the latest definition.
save_changes_before_start() {
    if read_local_definition && ! is_same "$SCRATCH/local.xml" "$LEFT_XML"; then
        if read_definition "$LATEST_XML" "$SCRATCH/latest.xml" && is_same "$SCRATCH/latest.xml" "$LEFT_XML" &&
            grep -qsxF -- "${UNDERSTUDY_NODE:-}" "$LAST_NODE"; then
            adopt_local_definition
        else
            cp -- "$SCRATCH/local.xml" "$SCRATCH/replaced.xml" || fail "cannot write to $SCRATCH: check the free space"
        fi
    fi
    save_latest_definition
}

# Keeps the definition that KVM_XML has replaced, if it was not one of ours.
keep_replaced_definition() {
    if [ -e "$SCRATCH/replaced.xml" ] && ! is_same "$SCRATCH/replaced.xml" "$SCRATCH/local.xml"; then
        replaced=$STATE/replaced-$(timestamp).xml
        store_copy "$SCRATCH/replaced.xml" "$replaced"
        warn "libvirt on this node had another definition of $KVM_GUEST than $KVM_XML. It is kept as $replaced"
    fi
}

define_from_file() {
    cp -- "$KVM_XML" "$SCRATCH/file.xml" || fail "cannot read $KVM_XML: check its disk"
    grep -q '<uuid>' "$SCRATCH/file.xml" || fail "$KVM_XML has no <uuid>, so libvirt would treat it as a different guest at the second start: create the file with 'virsh dumpxml $KVM_GUEST'"
    run_virsh define "$SCRATCH/file.xml" || fail "libvirt does not accept $KVM_XML (see above)"

    run_virsh autostart --disable "$KVM_GUEST" || warn "cannot disable autostart of $KVM_GUEST: libvirt may start it on the secondary"
    # libvirt does not flush, so a power cut could enable autostart again.
    sync /etc/libvirt/qemu/autostart 2> /dev/null || :
    # A memory image saved earlier on this node does not match the current disks.
    virsh --quiet managedsave-remove "$KVM_GUEST" > /dev/null 2>&1 || :
}

# Defines the stopped guest, and connects libvirt to the replicated state.
define_guest() {
    detach_guest
    rm -f -- "$SCRATCH/replaced.xml"
    if is_definition_replicated; then
        prepare_state_directory
        save_changes_before_start
    fi

    define_from_file
    # `audit_definition` reports both cases.
    if ! is_definition_replicated || ! read_local_definition; then
        refuse_superseded_disks
        return
    fi
    if is_unprepared_takeover; then
        for_each_local_firmware "$SCRATCH/local.xml" reserve_for_peer
    fi
    keep_replaced_definition
    record_local_definition
    refuse_superseded_disks

    if is_latest_truncated; then
        fallback=$FALLBACK_PREFIX$(timestamp).xml
        store_copy "$SCRATCH/file.xml" "$fallback"
        warn "$(describe_fallback "$fallback")"
    fi
    store_copy "$SCRATCH/file.xml" "$AGREED_FILE_XML"
    adopt_local_definition
    store_copy "$SCRATCH/local.xml" "$AGREED_LIBVIRT_XML"

    replicate_firmware
    replicate_metadata
    save_latest_definition

    # Only libvirt writes the leading comment, by which `attach_definition` recognises its write.
    store_copy "$SCRATCH/local.xml" "$LATEST_XML"
    if ! attach_definition; then
        detach_definition
        warn "libvirt cannot write the definition of $KVM_GUEST directly to $LATEST_XML, so only the health check saves its changes"
    fi
}

# ---- audit ---------------------------------------------------------------------------------------

# audit_definition DEFINITION: reports what a failover could lose of the running guest's definition.
audit_definition() {
    if ! is_definition_replicated; then
        report_unreplicated "$KVM_XML" "$KVM_XML is not replicated, so changes that are made with virsh are not saved. Move it into a replicated directory, and correct KVM_XML"
    elif ! is_definition_attached; then
        report_problem "a failover can lose the latest changes that were made to $KVM_GUEST with virsh, because they are only saved periodically. Restart the module or switch it over; if the warning remains, the log has the cause"
    else
        audit_metadata snapshot
        audit_metadata checkpoint
    fi

    for conflict in "$CONFLICT_PREFIX"*.xml; do
        [ ! -e "$conflict" ] || report_problem "$(describe_conflict "$conflict")"
    done
    for fallback in "$FALLBACK_PREFIX"*.xml; do
        [ ! -e "$fallback" ] || report_problem "$(describe_fallback "$fallback")"
    done

    if is_definition_replicated; then
        for_each_local_firmware "$1" report_local_firmware
    elif uses_default_tpm_state "$1"; then
        check_replicated "the TPM state" "$(locate_tpm_state "$1")"
    fi
}
