# Replicates the NVRAM and TPM state of a libvirt guest.
# shellcheck shell=sh

# locate_nvram DEFINITION: prints the file of the firmware variables, if the guest has one.
locate_nvram() {
    if grep -q '<nvram[^>]*>[^<]*</nvram>' "$1"; then
        sed -n 's/.*<nvram[^>]*>\([^<]*\)<.*/\1/p' "$1" | unescape_xml
    elif grep -q '<nvram.* type=' "$1"; then
        sed -n '/<nvram/,/<\/nvram>/p' "$1" | list_source_files
    elif grep -q "<os firmware='efi'" "$1" && ! grep -q "<loader.* stateless='yes'" "$1"; then
        # Some versions of libvirt choose the file only when the guest starts.
        print_line "/var/lib/libvirt/qemu/nvram/${KVM_GUEST}_VARS.fd"
    fi
}

# replace_nvram PATH: prints the definition on standard input with another file of variables.
replace_nvram() {
    NVRAM=$(print_line "$1" | escape_xml) awk '
        is_in_nvram { is_in_nvram = !/<\/nvram>/; next }
        /<nvram/ && !is_done {
            is_in_nvram = !/\/>$|<\/nvram>$/
            sub(/\/?>.*/, "")
            sub(/ type=.file./, "")
            $0 = $0 ">" ENVIRON["NVRAM"] "</nvram>"
            is_done = 1
        }
        /<\/os>/ && !is_done { print "<nvram>" ENVIRON["NVRAM"] "</nvram>"; is_done = 1 }
        { print }'
}

# locate_tpm_state DEFINITION: prints libvirt's default directory for the state of an emulated TPM.
locate_tpm_state() { print_line "/var/lib/libvirt/swtpm/$(sed -n 's|^  <uuid>\(.*\)</uuid>$|\1|p' "$1")"; }

# uses_default_tpm_state DEFINITION
uses_default_tpm_state() {
    grep -q "<backend type='emulator'" "$1" && ! sed -n '/<tpm/,/<\/tpm>/p' "$1" | grep -q '<source '
}

# for_each_local_firmware DEFINITION COMMAND: runs `COMMAND ORIGINAL COPY` for the NVRAM file and the
# TPM state, unless they are replicated.
for_each_local_firmware() {
    local_nvram=$(locate_nvram "$1")
    if is_local_state "$local_nvram"; then
        "$2" "$local_nvram" "$STATE/${local_nvram##*/}"
    fi

    local_tpm=$(locate_tpm_state "$1")
    if uses_default_tpm_state "$1" && is_local_state "$local_tpm"; then
        "$2" "$local_tpm" "$STATE/tpm"
    fi
}

# Succeeds if the other node ran the guest last, with a version that has saved nothing.
is_unprepared_takeover() {
    [ ! -e "$LAST_NODE" ] || return 1
    case ${UNDERSTUDY_ACTION:-} in
        failover | swap) return 0 ;;
        *) [ -n "${UNDERSTUDY_BECAME_SECONDARY_AT:-}" ] ;;
    esac
}

# reserve_for_peer ORIGINAL COPY: keeps this node's outdated or new state from becoming the copy.
reserve_for_peer() { has_files "$2" || [ -e "$2.origin" ] || store_line "$2.origin" "${UNDERSTUDY_PEER:-}"; }

# describe_missing_original ORIGINAL COPY
describe_missing_original() {
    print_line "$KVM_GUEST uses this node's $1, because it last used that of $(cat -- "$2.origin"), which was never replicated. Upgrade that node and run 'understudy swap $MODULE --yes'. To continue with this node's state instead, delete $2.origin"
}

# redirect_firmware ORIGINAL COPY: makes the stopped guest use the copy. The original is kept.
redirect_firmware() {
    if is_original_elsewhere "$2"; then
        warn "$(describe_missing_original "$1" "$2")"
        return
    fi

    finalize_copy "$1" "$2"
    if has_files "$1" && ! is_same_tree "$1" "$2"; then
        warn "$KVM_GUEST uses the replicated $2. This node's $1 differs from it, and is kept"
    fi
    if [ "$2" = "$STATE/tpm" ]; then mount_tpm_state "$1"; else change_nvram_path "$2"; fi
    print_line "$KVM_GUEST uses $2 instead of $1"
}

# change_nvram_path PATH: changes libvirt's definition and local.xml.
change_nvram_path() {
    replace_nvram "$1" < "$SCRATCH/local.xml" > "$SCRATCH/moved.xml"
    run_virsh define "$SCRATCH/moved.xml" ||
        fail "libvirt does not accept $1 as the NVRAM file (see above): set <nvram> in $KVM_XML to a replicated file"
    read_local_definition || fail "$LIBVIRT_XML has disappeared: start the module again"
    adopt_local_definition
}

# mount_tpm_state DIRECTORY: before libvirt 10.10 that path is fixed, and AppArmor would not let
# swtpm follow a symlink.
mount_tpm_state() {
    ! has_files "$1" || set_aside "$1" "the replicated TPM state takes its place"
    mkdir -p -- "$STATE/tpm" "$1" || fail "cannot create $STATE/tpm and $1: check their disks"
    mount --bind -- "$STATE/tpm" "$1" ||
        fail "cannot mount $STATE/tpm on $1 (see above). The guest was not started, because its TPM would be empty"
}

replicate_firmware() {
    # Any other link than that of `detach_guest` is the administrator's own arrangement.
    tpm_directory=$(locate_tpm_state "$SCRATCH/local.xml")
    if uses_default_tpm_state "$SCRATCH/local.xml" && [ "$(readlink -- "$tpm_directory")" = "$STATE/tpm" ]; then
        rm -f -- "$tpm_directory"
    fi
    for_each_local_firmware "$SCRATCH/local.xml" redirect_firmware
}

# report_local_firmware ORIGINAL COPY
report_local_firmware() {
    if is_original_elsewhere "$2"; then
        report_unreplicated "$1" "$(describe_missing_original "$1" "$2")"
    elif may_replace_copy "$2"; then
        report_problem "$KVM_GUEST uses $1, which is only copied periodically until the next restart or switchover"
    else
        report_unreplicated "$1" "$KVM_GUEST uses this node's $1, but its next start will use the replicated $2. To continue with this node's state instead, move the replicated one away"
    fi
}
