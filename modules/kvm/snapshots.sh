# Replicates libvirt's metadata of snapshots and checkpoints.
# shellcheck shell=sh

# locate_metadata snapshot|checkpoint
locate_metadata() { print_line "/var/lib/libvirt/qemu/$1/$KVM_GUEST"; }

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
