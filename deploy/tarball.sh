#!/usr/bin/env bash
# Builds an archive with a static binary, and one with its debug symbols: deploy/tarball.sh [DIRECTORY]. The default is target/.
# Needs a C compiler and the static C library (Debian, Ubuntu: apt install build-essential).
#
# The binary contains glibc, and resolves host names with /etc/hosts and /etc/resolv.conf. It ignores /etc/nsswitch.conf,
# because the libraries named there may belong to another glibc version. See static-names.c.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
machine=$(uname -m)
target=$machine-unknown-linux-gnu
build=${CARGO_TARGET_DIR:-target}
out=${1:-$build}
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
cc -O2 -Wall -c -o "$scratch/names.o" deploy/static-names.c
# With --target the flags are not for build scripts and macros, which cannot be linked so.
# A static binary cannot look getrandom(2) up when it runs, and would need /dev/random without the --cfg.
RUSTFLAGS="${RUSTFLAGS:-} -C target-feature=+crt-static --cfg getrandom_backend=\"linux_getrandom\"" \
  cargo rustc --release --locked --package warrenmq --bin warrenmq --target "$target" -- -C link-arg="$scratch/names.o"

version=$(sed -n '/^\[workspace.package\]/,/^\[/ s/^version = "\(.*\)"$/\1/p' Cargo.toml)
name=warrenmq-$version-linux-$machine
mkdir -p "$scratch/$name/bin" "$out"
deploy/strip.sh "$build/$target/release/warrenmq" "$scratch/$name/bin/warrenmq" "$out/warrenmq-$version-symbols-static-$machine.tar.gz"
cp -P deploy/debian/links/* "$scratch/$name/bin/"
deploy/rabbitmqadmin.sh
cp target/rabbitmqadmin/bin/rabbitmqadmin "$scratch/$name/bin/"
install -D -m 644 -t "$scratch/$name/licenses/rabbitmqadmin" target/rabbitmqadmin/doc/*
cp deploy/warrenmq.conf deploy/warrenmq.service README.md CHANGELOG.md LICENSE "$scratch/$name/"
# The same files make the same tarball.
tar --create --gzip --file "$out/$name.tar.gz" --directory "$scratch" --sort=name --owner=0 --group=0 --numeric-owner \
  --mtime="@$(git log -1 --format=%ct 2>/dev/null || echo 0)" "$name"
echo "$out/$name.tar.gz"
