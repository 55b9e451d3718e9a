# shellcheck shell=bash
# Installs pinned tools for packaging/release and tests/lint, which define `log`.

# require_tool NAME VERSION: installs a Rust program into target/tools and adds it to PATH. NAME is
# the name of the program, its crate and its conda-forge package.
require_tool() {
    local name=$1 version=$2
    local dir=$PWD/target/tools/$name-$version
    if [ ! -x "$dir/bin/$name" ] && command -v micromamba > /dev/null; then
        log "installing $name $version from conda-forge"
        rm -rf "$dir"
        micromamba create --yes --quiet --prefix "$dir" --override-channels \
            --channel conda-forge "$name==$version" > /dev/null ||
            log "the installation from conda-forge failed"
    fi
    if [ ! -x "$dir/bin/$name" ]; then
        log "building $name $version, which takes a few minutes"
        # Outside the workspace, so that its cargo configuration does not apply.
        (cd / && CARGO_PROFILE_DEV_DEBUG=0 cargo install --quiet --locked --debug \
            --root "$dir" "$name@$version")
    fi
    PATH=$dir/bin:$PATH
}

require_mdbook() { require_tool mdbook 0.5.2; }
