# Detects a disk that a newer image has superseded: a qcow2 overlay, or a copy.
# shellcheck shell=sh
# The bytes "QFI\xfb" as a big-endian number.
QCOW2_MAGIC=1363560955
# libvirt's limit for a backing chain.
MAX_CHAIN_DEPTH=200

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

# list_newer_images IMAGE: prints the files that were written after both IMAGE and libvirt's latest
# known change. That excludes an overlay that libvirt has merged and left behind.
list_newer_images() {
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

# refuse_possible_copies DISK: fails if the guest may have moved from DISK to one of the files on
# standard input, as after `virsh blockcopy --pivot`. Nothing in a copy refers to its original.
refuse_possible_copies() {
    while IFS= read -r copy; do
        case $(real_path "$copy") in "$(real_path "$KVM_XML")" | "$(real_path "$STATE")"/*) continue ;; esac
        is_listed "$copy" "$SCRATCH/sources" ||
            fail "guest $KVM_GUEST was not started: a crash interrupted libvirt while it changed the guest, and $copy may have replaced its disk $1. If so, name it and its format in $KVM_XML. If the disks there are right, delete $LATEST_XML"
    done
}

# Fails if a disk has become the base of a newer image. The guest would lose the writes in that
# image, and its own writes would corrupt it.
refuse_superseded_disks() {
    run_virsh dumpxml "$KVM_GUEST" > "$SCRATCH/defined.xml" || fail "libvirt cannot print the definition of $KVM_GUEST (see above)"
    list_source_files < "$SCRATCH/defined.xml" > "$SCRATCH/sources"
    list_disks > "$SCRATCH/disks"
    { [ ! -e "$AGREED_LIBVIRT_XML" ] || list_source_files < "$AGREED_LIBVIRT_XML"; } > "$SCRATCH/last-sources"

    while read -r disk_kind disk_device _ disk; do
        if [ "$disk_kind $disk_device" != "file disk" ] || [ ! -f "$disk" ]; then
            continue
        fi
        list_newer_images "$(real_path "$disk")" > "$SCRATCH/newer"
        cat -- "$SCRATCH/last-sources" "$SCRATCH/newer" > "$SCRATCH/images"
        while IFS= read -r overlay; do
            # The content of a guest's own disk proves nothing: the guest can write any header.
            if [ ! -f "$overlay" ] || is_listed "$overlay" "$SCRATCH/sources"; then
                continue
            fi
            if is_based_on "$overlay" "$disk"; then
                fail "guest $KVM_GUEST was not started: its disk $disk is the base of the newer image $overlay, whose data it would lose. Name the newest image of that chain in $KVM_XML, with type='qcow2'. To discard that data instead, move $overlay out of the replicated directories"
            fi
        done < "$SCRATCH/images"

        ! is_latest_truncated || refuse_possible_copies "$disk" < "$SCRATCH/newer"
    done < "$SCRATCH/disks"
}
