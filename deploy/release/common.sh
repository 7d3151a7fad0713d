# shellcheck shell=bash
# Helpers for the scripts in this directory.
root=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../..")

fail() { echo "$*" >&2 && exit 1; }

# Prints the script's "Usage:" line and exits.
usage() { sed -n '2s/^# //p' "$0" >&2 && exit 2; }

# new_directory PATH: creates a directory outside the repository, and prints its absolute path.
new_directory() {
    local path
    path=$(realpath -m "$1")
    [[ $path/ != "$root"/* ]] || fail "$path is inside the repository; name another directory"
    [ ! -e "$path" ] || fail "$path exists; name a new directory"
    mkdir -p "$path" && echo "$path"
}

# Prints the version in Cargo.toml.
version() { sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"$/\1/p' "$root/Cargo.toml"; }

# Each of these takes an architecture, `amd64` or `arm64`, and prints the name of its file.
tarball_name() { echo "hovercraft-$(version)-linux-$1.tar.gz"; }
package_name() { echo "hovercraft_$(version)_$1.deb"; }
images_name() { echo "images-$1.tar"; }

# shellcheck disable=SC2034 # for the scripts
IMAGES=(hovercraft hovercraft-redis)
# The features of the released binary, in addition to the default ones.
FEATURES=opentelemetry

# machine_of PROGRAM: prints the architecture of a binary, as `uname -m` names it.
machine_of() {
    case $(LC_ALL=C readelf --file-header "$1") in
    *X86-64*) echo x86_64 ;;
    *AArch64*) echo aarch64 ;;
    *) fail "$1 is not a Linux binary for x86-64 or ARM64" ;;
    esac
}

# execute PROGRAM [ARGUMENT...]: runs a binary, under qemu if it's for another architecture.
execute() {
    local machine
    machine=$(machine_of "$1") || return
    if [ "$machine" = "$(uname -m)" ]; then
        "$@"
    else
        "qemu-$machine" -L "/usr/$machine-linux-gnu" "$@"
    fi
}

# generate PROGRAM DIRECTORY: writes the man pages, the completions and the license notices. The
# binary generates the first two, so they match its features.
generate() {
    local shell
    execute "$1" manual "$2" >/dev/null
    gzip -9n "$2"/*.1
    for shell in bash fish zsh; do execute "$1" completions $shell >"$2/$shell"; done
    "$root/deploy/release/notices" "$(machine_of "$1")-unknown-linux-gnu" $FEATURES "$2/third-party"
}
