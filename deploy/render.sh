#!/bin/sh
# Writes kubernetes.yaml and router.yaml from the chart, below the comments that they begin with, and copies the
# alerts and the dashboard into the chart: `make manifests`.
set -eu
cd "$(dirname "$0")"
render() { # FILE TEMPLATE...
  file=$1 only=
  shift
  for template; do only="$only --show-only templates/$template.yaml"; done
  body=$(helm template kvmesh helm --set router.enabled=true $only)
  head=$(sed '/^$/,$d' "$file")
  printf '%s\n\n%s\n' "$head" "$(printf '%s\n' "$body" | sed '1d; /^# Source:/d; /^$/d; /helm.sh\/chart:/d; /\/managed-by:/d')" >"$file"
}
cp alerts.yaml dashboard.json helm/files/
render kubernetes.yaml service agent controller
render router.yaml router
