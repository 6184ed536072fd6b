#!/usr/bin/env bash
# Packages a binary: deploy/package.sh BINARY DIRECTORY [deb|image|chart|sbom]...
#
# The default is all four, which need cargo-deb, buildah, helm and syft. The script also writes the debug symbols, and
# the checksums of all packages in DIRECTORY.
set -euo pipefail
[ $# -ge 2 ] || { echo 'usage: deploy/package.sh BINARY DIRECTORY [deb|image|chart|sbom]...' >&2 && exit 2; }
binary=$(realpath -e "$1") out=$(realpath -m "$2")
shift 2
[ $# -gt 0 ] || set -- deb image chart sbom
cd "$(dirname "${BASH_SOURCE[0]}")/.."
version=$("$binary" --version | awk 'NR == 1 { print $2 }')
name=warrenmq-$version
machine=$(uname -m)

# This directory has the layout of the Dockerfile's build stages, which it replaces.
stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT
mkdir -p "$out"
deploy/strip.sh "$binary" "$stage/source/target/release/warrenmq" "$out/$name-symbols-$machine.tar.gz"

for kind; do
  case $kind in
    deb)
      deploy/rabbitmqadmin.sh
      CARGO_TARGET_DIR=$stage/source/target cargo deb --package warrenmq --no-build --no-strip \
        --deb-version "${version/-/\~}-1" --compress-type gzip --compress-system --output "$out/"
      ;;
    image)
      deploy/rabbitmqadmin.sh
      cp -r target/rabbitmqadmin "$stage/source/target/"
      buildah build --build-context build="$stage" --build-context rabbitmqadmin="$stage" \
        --file deploy/Dockerfile --tag "warrenmq:$version" .
      # An existing archive cannot be overwritten.
      rm -f "$out/$name-image-$machine.tar"
      buildah push "warrenmq:$version" "docker-archive:$out/$name-image-$machine.tar:warrenmq:$version"
      ;;
    chart) helm package deploy/helm/warrenmq --version "$version" --app-version "$version" --destination "$out" ;;
    sbom)
      export SYFT_CHECK_FOR_APP_UPDATE=false
      syft scan file:Cargo.lock --source-name warrenmq --source-version "$version" --output "cyclonedx-json=$out/$name.cdx.json"
      image=$out/$name-image-$machine
      [ ! -f "$image.tar" ] || syft scan "docker-archive:$image.tar" --source-name warrenmq --output "cyclonedx-json=$image.cdx.json"
      ;;
    *) echo "package: unknown kind '$kind'" >&2 && exit 2 ;;
  esac
done
cd "$out"
sha256sum warrenmq[-_]* >SHA256SUMS
