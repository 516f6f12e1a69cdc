#!/usr/bin/env bash
# Runs in the machine: installs and uses the example and the applications of the disaster tests, whose files are in ./files.
#
#   applications.sh install        starts the registry that fill-registry has filled, the cluster and the applications
#   applications.sh answer         waits until everything answers
#   applications.sh signal         makes the restricted PostgreSQL and nginx signal their own processes
#   applications.sh write FIRST    writes numbers from FIRST on, and prints each that was acknowledged
#   applications.sh stored         prints the numbers that are stored
set -euo pipefail
export KUBECONFIG=/etc/isopod/kubeconfig.yaml
address=10.0.2.15
registry=localhost:5000
declare -A ports=([photos]=30101 [wiki]=30102 [diary]=8080)

get() { curl -sf -m 60 "$@"; }
notes() { get "http://$address:${ports[$1]}/cgi-bin/notes?$2"; }
sql() { kubectl -n home exec -i postgres-0 -- psql -h /tmp -p 27017 -U postgres -qAt -v ON_ERROR_STOP=1 "$@"; }
welcomes() { [[ $(get -H "Host: $1.example.test" "http://$address/") = *Welcome* ]]; }
job_has_run() { [ "$(notes photos visited | grep -x '[0-9]*' || echo 0)" -gt "$(date -d "$(uptime -s)" +%s)" ]; }

eventually() {
  until "$@" >/dev/null 2>&1; do
    [ $SECONDS -lt 1200 ] || { echo "gave up waiting for: $*"; kubectl get pods -A; return 1; }
    sleep 5
  done
}

# restrict WORKLOAD PATH-OF-ITS-TEMPLATE
restrict() {
  kubectl -n home patch "$1" --type json -p "- op: add
  path: $2/spec/containers/0/securityContext
  value: {runAsNonRoot: true, runAsUser: 999, runAsGroup: 999, allowPrivilegeEscalation: false,
    capabilities: {drop: [ALL]}, seccompProfile: {type: RuntimeDefault}}"
}

install_all() {
  printf '%s\n' 'version: 0.1' "http: {addr: '$registry'}" 'log: {level: error}' \
    'storage: {filesystem: {rootdirectory: /var/lib/docker-registry}}' >/etc/docker/registry/config.yml
  systemctl enable -q --now docker-registry
  # They would only slow each boot down.
  systemctl disable -q --now containerd tgt

  cp -r /usr/share/doc/isopod/examples/two-services .
  sed -i -E "s|docker.io/library/(\w+):.*|$registry/\1:1|; s|/mongo:|/postgres:|; s|/nginx:1|/nginx:site-1|" two-services/*.yaml
  sed -i "s/registry.test/$registry/; s/NODE/$(hostname)/; s/@every [0-9]*s/@every 1m/; s/timeout 3 /timeout 30 /" files/*.yaml
  install -D files/wiki.yaml wiki/templates/wiki.yaml
  echo '{apiVersion: v2, name: wiki, version: 1.0.0}' >wiki/Chart.yaml
  mkdir -p /srv/diary
  sync

  isopod up
  # First, because Helm gives up on an emulated machine that is busy with pulls.
  helm install wiki ./wiki --set version=1 --disable-openapi-validation
  kubectl create namespace home
  kubectl label namespace home pod-security.kubernetes.io/enforce=restricted pod-security.kubernetes.io/warn=privileged
  kubectl -n home create --validate=false -f files/home.yaml
  restrict cronjob/visitor /spec/jobTemplate/spec/template
  for workload in deployment/site deployment/photos statefulset/postgres; do restrict $workload /spec/template; done
  kubectl -n home delete jobs --all

  kubectl create --validate=false -f two-services
  eventually sql -c 'create table if not exists numbers (number bigint)'
  isopod compose up -f files/compose.yaml
}

answer() {
  for site in site web-mongo web-redis; do eventually welcomes $site; done
  for name in "${!ports[@]}"; do eventually notes "$name" version; done
  eventually job_has_run
  eventually sql -c 'select 1'
}

signal() {
  timeout 120 "$0" sql -c checkpoint
  kubectl -n home exec deployment/site -- sh -ec 'grep enforce /proc/self/attr/current; nginx -s reload'
}

write() {
  local numbers
  numbers=$(seq "$1" $(($1 + 999)))
  # psql prints the number only after the statement before has committed.
  for number in $numbers; do echo "insert into numbers values ($number); select 'postgres $number';"; sleep 0.5; done | sql &

  for number in $numbers; do
    for name in "${!ports[@]}"; do
      [ "$(notes "$name" "write-$number-$number")" != "done" ] || echo "$name $number"
    done
  done
}

stored() {
  sql -c "select 'postgres ' || number from numbers"
  for name in "${!ports[@]}"; do notes "$name" list | sed "s/^/$name /"; done
}

[ "$1" != install ] || set -- install_all
"$@"
