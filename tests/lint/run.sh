#!/usr/bin/env bash
# Lints the files that `cargo fmt` and `cargo clippy` do not cover: tests/lint/run.sh shell|python|go|java|javascript|fuzz|kubernetes|chart|workflows|alerts|structure
#
# With --list, prints the files instead. `./test lint` installs the linters and runs this for every language.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
language=${1:?usage: tests/lint/run.sh shell|python|go|java|javascript|fuzz|kubernetes|chart|workflows|alerts|structure [--list]}

tracked() { git ls-files --cached --others --exclude-standard -- "$@"; }

candidates() {
  case $language in
    shell)
      tracked '*.sh'
      git grep --untracked -InE '^#!.*[/ ](ba)?sh$' | awk -F: '$2 == 1 { print $1 }'
      ;;
    python) tracked '*.py' ;;
    go) tracked '*.go' ;;
    java) tracked '*.java' ;;
    javascript) tracked 'examples/*.js' 'tests/lint/*.js' ;;
    fuzz) tracked 'fuzz/*.rs' ;;
    kubernetes) tracked 'deploy/kubernetes/*.yaml' ':!*/kustomization.yaml' ;;
    chart) tracked 'deploy/helm/*/Chart.yaml' ;;
    workflows) tracked '.github/workflows/*.yml' ;;
    alerts) tracked 'deploy/monitoring/*.test.yml' ;;
    structure) tracked 'crates/shards/src/*.rs' 'crates/replication/src/*.rs' ;;
    *) echo "unknown language: $language" >&2 && return 2 ;;
  esac
}

all=$(candidates | sort -u)
files=()
while read -r file; do
  if [ -f "$file" ] && ! grep -qxF "$file" tests/lint/exempt.txt; then files+=("$file"); fi
done <<<"$all"
[ "${#files[@]}" -gt 0 ] || exit 0
if [ "${2:-}" = --list ]; then
  printf '%s\n' "${files[@]}"
  exit
fi

case $language in
  shell) shellcheck "${files[@]}" ;;
  python)
    version=$(<.python-version)
    ruff check --no-cache --isolated --target-version "py${version/./}" --select E,F,W,B --line-length 120 "${files[@]}"
    mypy --python-version "$version" --strict --cache-dir /dev/null benches/growth tests/lint/structure.py
    mypy --python-version "$version" --strict --cache-dir /dev/null benches/cluster.py benches/cluster_modes
    mypy --python-version "$version" --config-file tests/lint/mypy.ini examples/{python,reliable,celery,openstack,tracing}/*.py tests/{guides,deploy}/*.py
    ;;
  go)
    gofmt -d "${files[@]}" | (! grep .)
    dirname "${files[@]}" | sort -u | while read -r directory; do (cd "$directory" && go vet .); done
    ;;
  java) java -cp "$(<tests/lint/target/classpath)" com.puppycrawl.tools.checkstyle.Main -c tests/lint/checkstyle.xml "${files[@]}" ;;
  javascript)
    tests/lint/node_modules/.bin/eslint --config tests/lint/eslint.config.js "${files[@]}"
    tests/lint/node_modules/.bin/prettier --config tests/page/.prettierrc.json --check "${files[@]}"
    ;;
  fuzz) rustfmt --check "${files[@]}" ;;
  chart)
    helm lint --strict "${files[@]%/*}"
    rendered=$(mktemp -d)
    trap 'rm -rf "$rendered"' EXIT
    deploy/helm/render.sh "$rendered"
    diff -ru deploy/kubernetes "$rendered" || { echo 'The manifests differ from the chart. Run deploy/helm/render.sh.' && exit 1; }
    ;;
  workflows) actionlint "${files[@]}" ;;
  kubernetes) kubernetes-validate --strict "${files[@]}" ;;
  alerts) promtool test rules "${files[@]}" ;;
  structure) python3 tests/lint/structure.py "${files[@]}" ;;
esac
