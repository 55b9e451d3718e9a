# Keeps the definition of a libvirt guest in the replicated directory, together with its snapshot
# metadata, NVRAM and TPM state.
#
# A definition has two authors: libvirt, and whoever edits KVM_XML. libvirt's changes are saved in
# KVM_XML, and every start defines the guest from that file. Saving periodically is not enough: after
# a snapshot or a block commit, the old definition names the wrong image. libvirt therefore writes
# directly to a replicated file while the guest runs (see `attach_definition`).
#
# Only the node that runs the guest changes these files, under `with_definition_lock`.
# shellcheck shell=sh
STATE=$KVM_XML.state
STATE_VERSION=1
# libvirt's latest definition. A crash can truncate it, because libvirt writes it in place.
LATEST_XML=$STATE/latest.xml
# KVM_XML and libvirt's definition when they last agreed. A difference shows which has changed.
AGREED_FILE_XML=$STATE/agreed-file.xml
AGREED_LIBVIRT_XML=$STATE/agreed-libvirt.xml
# The name of the node that ran the guest last.
LAST_NODE=$STATE/node
# An edit that conflicted with a change by libvirt has this prefix.
CONFLICT_PREFIX=$STATE/conflict-

LIBVIRT_XML=/etc/libvirt/qemu/$KVM_GUEST.xml
# This node's LIBVIRT_XML as these scripts left it. It is not replicated, so that a restore of the
# directory does not make libvirt's definition appear changed.
LEFT_XML=$LIBVIRT_XML.understudy
LIBVIRT_DATA=/var/lib/libvirt

# Temporary files. They are private, because a definition can contain passwords.
SCRATCH=$APP_RUN/definition
LOCK_SECONDS=30
# The bytes "QFI\xfb" as a big-endian number.
QCOW2_MAGIC=1363560955
# libvirt's limit for a backing chain.
MAX_CHAIN_DEPTH=200

# ---- files ---------------------------------------------------------------------------------------

escape_xml() { sed "s/&/\&amp;/g; s/</\&lt;/g; s/>/\&gt;/g; s/'/\&apos;/g; s/\"/\&quot;/g"; }
unescape_xml() { sed "s/&lt;/</g; s/&gt;/>/g; s/&apos;/'/g; s/&quot;/\"/g; s/&amp;/\&/g"; }

# Prints the files that the definition on standard input uses, including backing files.
list_source_files() { sed -n "s/.*<source file='\([^']*\)'.*/\1/p" | unescape_xml; }

# read_definition FILE COPY: copies one of libvirt's files without its leading comment. Fails if the
# file is missing or incomplete.
read_definition() {
    [ -f "$1" ] || return 1
    sed -n '/^<domain /,$p' "$1" > "$2" || fail "cannot read $1: check its disk"
    [ "$(tail -n 1 "$2")" = '</domain>' ]
}

# is_same FILE OTHER: succeeds if both files exist and have the same content.
is_same() {
    [ -e "$1" ] && [ -e "$2" ] || return 1
    cmp -s -- "$1" "$2"
    case $? in
        0) return 0 ;;
        1) return 1 ;;
        *) fail "cannot compare $1 with $2: check their disks" ;;
    esac
}

# store_copy FILE COPY: replaces COPY atomically and durably, unless it is up to date.
store_copy() {
    is_same "$1" "$2" || edit_file root "$2" cat -- "$1" || fail "cannot write $2: check the free space and the disk"
}

# store_line FILE LINE
store_line() {
    print_line "$2" > "$SCRATCH/line"
    store_copy "$SCRATCH/line" "$1"
}

# has_files PATH: succeeds if PATH is a regular file, or a directory that contains one.
has_files() { [ -e "$1" ] && [ -n "$(find "$1" -type f -print -quit)" ]; }

timestamp() { date -u +%Y%m%dT%H%M%SZ; }

# with_definition_lock COMMAND...: runs the command in a subshell, so `fail` ends only that.
with_definition_lock() (
    prepare_run_directory
    [ -d "$SCRATCH" ] || mkdir -m 700 -- "$SCRATCH" || fail "cannot create $SCRATCH"
    exec 9> "$SCRATCH/lock"
    flock -w "$LOCK_SECONDS" 9 || fail "another script has been saving the definition of $KVM_GUEST for $LOCK_SECONDS s: check the disk of $KVM_XML"
    "$@"
)

# Succeeds if the definition can be saved where the other node finds it.
is_definition_replicated() { is_replicated "$STATE"; }

prepare_state_directory() {
    require_root_controlled "$KVM_XML"
    # QEMU must be able to reach the NVRAM file.
    [ -d "$STATE" ] || mkdir -m 711 -- "$STATE" || fail "cannot create $STATE: check the free space and the disk"
    require_root_controlled "$STATE"

    [ -e "$STATE/version" ] || store_line "$STATE/version" "$STATE_VERSION"
    [ "$(cat "$STATE/version")" = "$STATE_VERSION" ] ||
        fail "cannot use $STATE: a newer version of understudy has written it. Upgrade this node"
}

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

# ---- local state ---------------------------------------------------------------------------------
#
# libvirt can be redirected to STATE only while the guest is off. Until then, the running guest uses
# an ORIGINAL on its node, of which STATE has a COPY. The file COPY.origin names that node, and no
# other node replaces the copy. The next start makes the copy final by removing that file.

# is_local_state PATH: succeeds unless PATH is redirected, replicated, or meant to be local.
is_local_state() {
    [ -n "$1" ] && [ ! -L "$1" ] && ! mountpoint -q -- "$1" && ! is_replicated "$1" && ! is_declared_local "$1"
}

# may_replace_copy COPY: succeeds if this node has the original, or if no node has provided one.
may_replace_copy() {
    if [ -e "$1.origin" ]; then
        grep -qxF -- "${UNDERSTUDY_NODE:-}" "$1.origin"
    else
        ! has_files "$1"
    fi
}

# is_original_elsewhere COPY: succeeds if another node has the original, and has not copied it.
is_original_elsewhere() { ! may_replace_copy "$1" && ! has_files "$1"; }

# is_same_tree PATH OTHER: compares two files or directories.
is_same_tree() { diff -rq --no-dereference -- "$1" "$2" > /dev/null 2>&1; }

# copy_original ORIGINAL COPY: updates the copy, if this node may. It is never incomplete.
copy_original() {
    has_files "$1" && may_replace_copy "$2" || return 0
    store_line "$2.origin" "${UNDERSTUDY_NODE:-}"
    ! is_same_tree "$1" "$2" || return 0

    {
        rm -rf -- "$2.new" "$2.old" &&
            cp -RP --preserve=mode,ownership,timestamps -- "$1" "$2.new" &&
            is_same_tree "$1" "$2.new" &&
            find "$2.new" \( -type f -o -type d \) -exec sync -- {} + &&
            { [ ! -d "$2" ] || mv -T -- "$2" "$2.old"; } &&
            mv -T -- "$2.new" "$2" &&
            sync -- "$STATE" &&
            rm -rf -- "$2.old"
    } || fail "cannot copy $1 to $2, or it has changed meanwhile: check the free space and the disk"
}

# finalize_copy ORIGINAL COPY: updates the copy for the last time, before the guest uses it.
finalize_copy() {
    copy_original "$1" "$2"
    [ -e "$2.origin" ] || return 0
    { rm -- "$2.origin" && sync -- "$STATE"; } || fail "cannot remove $2.origin: check its disk"
}

# Copies the state of the running guest that is not redirected yet.
save_local_state() {
    for_each_local_firmware "$SCRATCH/local.xml" copy_original
    for kind in snapshot checkpoint; do
        if is_local_state "$(locate_metadata "$kind")"; then
            copy_original "$(locate_metadata "$kind")" "$STATE/${kind}s"
        fi
    done
}

# ---- NVRAM and TPM -------------------------------------------------------------------------------

# locate_nvram DEFINITION: prints the file of the firmware variables, if the guest has one.
locate_nvram() {
    if grep -q '<nvram[^>]*>[^<]*</nvram>' "$1"; then
        sed -n 's/.*<nvram[^>]*>\([^<]*\)<.*/\1/p' "$1" | unescape_xml
    elif grep -q '<nvram.* type=' "$1"; then
        sed -n '/<nvram/,/<\/nvram>/p' "$1" | list_source_files
    elif grep -q "<os firmware='efi'" "$1" && ! grep -q "<loader.* stateless='yes'" "$1"; then
        # Some versions of libvirt choose the file only when the guest starts.
        print_line "$LIBVIRT_DATA/qemu/nvram/${KVM_GUEST}_VARS.fd"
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
locate_tpm_state() { print_line "$LIBVIRT_DATA/swtpm/$(sed -n 's|^  <uuid>\(.*\)</uuid>$|\1|p' "$1")"; }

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

# ---- snapshots and checkpoints -------------------------------------------------------------------

# locate_metadata snapshot|checkpoint
locate_metadata() { print_line "$LIBVIRT_DATA/qemu/$1/$KVM_GUEST"; }

# list_parents_first DIRECTORY: prints the metadata files, each after that of its parent.
list_parents_first() {
    find "$1" -name '*.xml' -type f -exec awk '
        /^  <name>/ && !(FILENAME in name) { name[FILENAME] = trim($0); count++ }
        previous == "  <parent>" { parent[name[FILENAME]] = trim($0) }
        { previous = $0 }
        function trim(line) { sub(/^ */, "", line); return line }
        END {
            for (file in name) {
                depth = 0
                for (item = name[file]; item in parent && depth < count; item = parent[item]) depth++
                print depth, file
            }
        }' {} + | sort -n | cut -d ' ' -f 2-
}

# is_deleted_snapshot ITEM: succeeds if the images of an internal snapshot prove that it is gone.
is_deleted_snapshot() {
    grep -q "^    <disk .* snapshot='internal'" "$1" || return 1
    snapshot_name=$(sed -n 's|^  <name>\(.*\)</name>$|\1|p' "$1" | unescape_xml)
    list_source_files < "$1" > "$SCRATCH/images"

    has_qcow2=no
    while IFS= read -r image; do
        [ -f "$image" ] || return 1
        is_qcow2 "$image" || continue
        has_qcow2=yes
        image_snapshots=$(run_with_timeout 20 "$(stat -Lc %U -- "$image")" qemu-img snapshot -l "$image") || return 1
        case $image_snapshots in *" $snapshot_name "*) return 1 ;; esac
    done < "$SCRATCH/images"
    [ "$has_qcow2" = yes ]
}

# repair_metadata DIRECTORY: repeats the steps that libvirt does not flush, which a failover can lose.
repair_metadata() {
    for item in "$1"/*.xml.new; do
        if [ -f "$item" ] && tail -n 1 -- "$item" | grep -qE '^</domain(snapshot|checkpoint)>$'; then
            mv -- "$item" "${item%.new}" || fail "cannot rename $item: check its disk"
        fi
    done

    for item in "$1"/*.xml; do
        if [ -f "$item" ] && is_deleted_snapshot "$item"; then
            deleted=$STATE/deleted-$(timestamp)-${item##*/}
            mv -- "$item" "$deleted" || fail "cannot rename $item: check its disk"
            print_line "moved $item to $deleted, because no image contains that snapshot"
        fi
    done
}

# import_metadata ORIGINAL COPY: adds the items that only this node has, and keeps its directory.
import_metadata() {
    finalize_copy "$1" "$2"
    [ -d "$2" ] || mkdir -m 700 -- "$2" || fail "cannot create $2: check the free space and the disk"

    has_files "$1" || return 0
    for item in "$1"/*.xml; do
        if [ -f "$item" ] && [ ! -L "$item" ] && [ ! -e "$2/${item##*/}" ]; then
            store_copy "$item" "$2/${item##*/}"
        fi
    done
    set_aside "$1" "the replicated metadata takes its place"
}

# link_metadata snapshot|checkpoint: links libvirt's directory of that metadata to STATE, and makes
# libvirt forget its items.
link_metadata() {
    kind=$1
    local_metadata=$(locate_metadata "$kind")
    metadata=$STATE/${kind}s

    # Without the link, libvirt can forget its outdated items without deleting the replicated ones.
    if [ -L "$local_metadata" ]; then
        [ "$(readlink -- "$local_metadata")" = "$metadata" ] || return 0
        rm -- "$local_metadata" || fail "cannot remove the link $local_metadata: check its disk"
    fi
    import_metadata "$local_metadata" "$metadata"
    repair_metadata "$metadata"

    run_virsh "$kind-list" "$KVM_GUEST" --name > "$SCRATCH/items" || fail "libvirt cannot list the ${kind}s of $KVM_GUEST (see above)"
    while IFS= read -r item; do
        [ -n "$item" ] || continue
        run_virsh "$kind-delete" "$KVM_GUEST" --metadata "--${kind}name" "$item" > /dev/null ||
            fail "libvirt cannot forget the $kind '$item' of $KVM_GUEST (see above)"
    done < "$SCRATCH/items"

    [ ! -d "$local_metadata" ] || rmdir -- "$local_metadata"
    ln -sT -- "$metadata" "$local_metadata" || fail "cannot link $local_metadata to $metadata (see above)"
}

is_metadata_linked() { [ "$(readlink -- "$(locate_metadata "$1")")" = "$STATE/${1}s" ]; }

# define_metadata snapshot|checkpoint: libvirt reads its directory only when its daemon starts.
define_metadata() {
    kind=$1
    is_metadata_linked "$kind" || return 0

    list_parents_first "$STATE/${kind}s" | while IFS= read -r item; do
        set -- --redefine
        ! grep -q '^  <active>1</active>' "$item" || set -- "$@" --current
        run_virsh "$kind-create" "$KVM_GUEST" "$item" "$@" > /dev/null ||
            warn "libvirt does not accept $item (see above), so virsh does not list that $kind on this node"
    done
}

replicate_metadata() {
    # The guest boots without its metadata, so a failure is left to `audit_metadata`.
    (link_metadata snapshot) || :
    (link_metadata checkpoint) || :

    # libvirt 9.0 accepts no snapshot for a stopped guest that has checkpoints.
    define_metadata snapshot
    define_metadata checkpoint
}

# audit_metadata snapshot|checkpoint
audit_metadata() {
    if is_metadata_linked "$1"; then
        known_items=$(run_virsh "$1-list" "$KVM_GUEST" --name) || fail "libvirt cannot list the ${1}s of $KVM_GUEST"
        if [ "$(print_line "$known_items" | grep -c .)" -lt "$(list_parents_first "$STATE/${1}s" | wc -l)" ]; then
            report_problem "virsh does not list every $1 in $STATE/${1}s. 'understudy log $MODULE' has the cause: correct it and restart the module, or delete that file"
        fi
    elif [ ! -L "$(locate_metadata "$1")" ]; then
        report_unreplicated "$(locate_metadata "$1")" "the $1 metadata of $KVM_GUEST is not replicated. 'understudy log $MODULE' has the cause: correct it and restart the module"
    fi
}

# ---- overlays ------------------------------------------------------------------------------------

is_qcow2() { [ "$(od -An -N 4 -t u4 --endian=big -- "$1" | tr -d ' ')" = "$QCOW2_MAGIC" ]; }

# read_backing_file IMAGE: prints the path of the backing file of a qcow2 image, if it has one.
read_backing_file() {
    image=$1
    # The header starts with a magic number, a version, and the offset and length of that path.
    # shellcheck disable=SC2046 # one argument per 32-bit field
    set -- $(od -An -v -N 20 -t u4 --endian=big -- "$image")
    [ $# = 5 ] && [ "$1" = "$QCOW2_MAGIC" ] && [ "$3" = 0 ] && [ "$4" != 0 ] && [ "$5" -lt 1024 ] || return 0

    backing_file=$(tail -c "+$(($4 + 1))" -- "$image" | head -c "$5" | tr -d '\0')
    case $backing_file in
        /*) print_line "$backing_file" ;;
        *) print_line "${image%/*}/$backing_file" ;;
    esac
}

# is_based_on IMAGE BASE: succeeds if BASE is in the backing chain of IMAGE.
is_based_on() {
    layer=$1
    depth=0
    while [ -f "$layer" ] && [ "$depth" -lt "$MAX_CHAIN_DEPTH" ]; do
        layer=$(read_backing_file "$layer")
        # shellcheck disable=SC3013 # every Linux sh supports -ef
        [ ! "$layer" -ef "$2" ] || return 0
        depth=$((depth + 1))
    done
    return 1
}

# list_newer_images IMAGE: prints the files that may have superseded IMAGE: those that the guest
# used last, and those written after both IMAGE and libvirt's latest change. The latter excludes an
# overlay that libvirt has merged and left behind.
list_newer_images() {
    [ ! -e "$AGREED_LIBVIRT_XML" ] || list_source_files < "$AGREED_LIBVIRT_XML"

    set -- -newer "$1"
    if read_definition "$LATEST_XML" "$SCRATCH/latest.xml"; then
        set -- "$@" -newer "$LATEST_XML"
    elif [ -e "$AGREED_LIBVIRT_XML" ]; then
        set -- "$@" -newer "$AGREED_LIBVIRT_XML"
    fi
    directories | while IFS= read -r directory; do
        [ -z "$directory" ] || find -H "$directory" -name "*$NEWLINE*" -prune -o -type f "$@" -print
    done
}

# is_listed FILE LIST: succeeds if a line of the file LIST is a path of FILE.
is_listed() {
    while IFS= read -r listed_path; do
        # shellcheck disable=SC3013 # every Linux sh supports -ef
        [ ! "$1" -ef "$listed_path" ] || return 0
    done < "$2"
    return 1
}

# Fails if a disk has become the base of a newer image. The guest would lose the writes in that
# image, and its own writes would corrupt it.
refuse_superseded_disks() {
    run_virsh dumpxml "$KVM_GUEST" > "$SCRATCH/defined.xml" || fail "libvirt cannot print the definition of $KVM_GUEST (see above)"
    list_source_files < "$SCRATCH/defined.xml" > "$SCRATCH/sources"
    list_disks > "$SCRATCH/disks"

    while read -r disk_kind disk_device _ disk; do
        if [ "$disk_kind $disk_device" != "file disk" ] || [ ! -f "$disk" ]; then
            continue
        fi
        list_newer_images "$(real_path "$disk")" > "$SCRATCH/images"
        while IFS= read -r overlay; do
            # The content of a guest's own disk proves nothing: the guest can write any header.
            if [ ! -f "$overlay" ] || is_listed "$overlay" "$SCRATCH/sources"; then
                continue
            fi
            if is_based_on "$overlay" "$disk"; then
                fail "guest $KVM_GUEST was not started: its disk $disk is the base of the newer image $overlay, whose data it would lose. Name the newest image of that chain in $KVM_XML, with type='qcow2'. To discard that data instead, move $overlay out of the replicated directories"
            fi
        done < "$SCRATCH/images"
    done < "$SCRATCH/disks"
}

# ---- starting ------------------------------------------------------------------------------------

# Saves what libvirt has changed since KVM_XML was last written. A change of the stopped guest counts
# only on the node that ran it last, and only if it is based on the latest definition.
save_changes_before_start() {
    if [ -e "$LATEST_XML" ] && ! read_definition "$LATEST_XML" "$SCRATCH/latest.xml"; then
        warn "a crash interrupted libvirt while it changed $KVM_GUEST. The guest starts from $KVM_XML, which lacks the changes since the last health check"
    fi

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

    if is_definition_replicated; then
        for_each_local_firmware "$1" report_local_firmware
    elif uses_default_tpm_state "$1"; then
        check_replicated "the TPM state" "$(locate_tpm_state "$1")"
    fi
}
