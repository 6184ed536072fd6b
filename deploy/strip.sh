#!/usr/bin/env bash
# Moves a binary's debug information to an archive: deploy/strip.sh BINARY STRIPPED_BINARY SYMBOLS.tar.gz
#
# Function names stay in the binary, for backtraces. Debuggers find the rest by build ID below /usr/lib/debug.
set -euo pipefail
binary=$1 stripped=$2 archive=$3
id=$(LC_ALL=C readelf --notes "$binary" | sed -n 's/.*Build ID: //p')
symbols=.build-id/${id:0:2}/${id:2}.debug
[ -n "$id" ] || { echo "strip: $binary has no build ID. Link it with --build-id." >&2 && exit 1; }
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
mkdir -p "$(dirname "$scratch/$symbols")" "$(dirname "$stripped")"
objcopy --only-keep-debug "$binary" "$scratch/$symbols"
tar --create --gzip --file "$archive" --directory "$scratch" --owner=0 --group=0 --mode=644 "$symbols"
objcopy --strip-debug "$binary" "$scratch/stripped"
install -m 755 "$scratch/stripped" "$stripped"
