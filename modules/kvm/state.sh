# The replicated directory STATE, which has what libvirt would keep on one node only.
#
# Only the node that runs the guest changes it, under `with_definition_lock`.
# shellcheck shell=sh
STATE=$KVM_XML.state
STATE_VERSION=1

# Temporary files. They are private, because a definition can contain passwords.
SCRATCH=$APP_RUN/definition
LOCK_SECONDS=30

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
