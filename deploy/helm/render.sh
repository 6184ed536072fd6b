#!/usr/bin/env bash
# Generates the plain manifests from the chart: deploy/helm/render.sh [DIRECTORY]. The default is deploy/kubernetes.
set -euo pipefail
deploy=$(dirname "${BASH_SOURCE[0]}")/..
chart=$deploy/helm/warrenmq
out=${1:-$deploy/kubernetes}
header='# Generated from the Helm chart by deploy/helm/render.sh. See docs/kubernetes.md.'
version=$(sed -n 's/^appVersion: //p' "$chart/Chart.yaml")

render() { # render TEMPLATE...: writes a file with the name of the first template
  # The kustomization sets the image tag. Helm versions differ in their blank lines.
  helm template warrenmq "$chart" --set restartOnConfigChange=false "${@/#/--show-only=templates/}" |
    sed -e "1c $header" -e '/^# Source: /d' -e '/^ *$/d' -e "s/image: warrenmq:$version\$/image: warrenmq/" >"$out/$1"
}

render config.yaml
render services.yaml
render statefulset.yaml disruption-budget.yaml
render backup.yaml backup-volume.yaml
cat >"$out/kustomization.yaml" <<END
$header
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - config.yaml
  - services.yaml
  - statefulset.yaml
  - backup.yaml
images:
  # Replace both values with those of the image that you built from deploy/Dockerfile.
  - name: warrenmq
    newName: warrenmq
    newTag: $version
END
