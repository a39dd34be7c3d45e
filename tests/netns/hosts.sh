# Creates hosts in network namespaces. Sourced by the other scripts in this directory.
# shellcheck shell=bash
set -u
if [ -z "${APART_FOLDER:-}" ]; then
  missing() { echo "error: $*" >&2; exit 1; }
  for tool in ip unshare nsenter python3; do
    command -v "$tool" >/dev/null || missing "\`$tool\` not found"
  done
  unshare --net --mount --pid --fork true 2>/dev/null || missing "failed to create namespaces"
  APART_FOLDER=$(mktemp -d); export APART_FOLDER
  unshare --net --mount --pid --fork --kill-child --mount-proc "$0" "$@"; code=$?
  rm -rf "$APART_FOLDER"; exit $code
fi

program=$(readlink -f "${1:?the program}"); round_trip=${2:-80}
relay=$(cd "$(dirname "$0")" && pwd)/relay.py; cd "$APART_FOLDER" || exit 1
export QUORATE_TIMEOUT=20s; unset QUORATE_KEYSPACE QUORATE_ADVERTISE
began=$(date +%s%N)
declare -A host process

say() { printf '%6d ms  %s\n' $((($(date +%s%N) - began) / 1000000)) "$*"; }

# expect WHAT PATTERN COMMAND...: retries the command for up to a minute until its output matches.
expect() {
  local what=$1 pattern=$2 start out last=$((SECONDS + 60)); shift 2
  while [ $SECONDS -lt $last ]; do
    start=$(date +%s%N); out=$("$@" 2>&1)
    if grep -Eq "$pattern" <<<"$out"; then
      say "$what: $((($(date +%s%N) - start) / 1000000)) ms"; return
    fi
    sleep 0.5
  done
  say "FAILED: $what"; printf '%s\n' "$out"; tail -n 5 log-[1-4]; exit 1
}

on() { local at=$1; shift; nsenter --target "${host[$at]}" --net --mount -- "$@"; }

# Host N is 10.7.N.1. It reaches host M through a relay at 10.7.N.1M, and node 2 also at 10.7.N.22.
write_hosts() {
  local at=$1 second=$2 text="127.0.0.1 localhost" other
  for other in 1 2 3 4; do
    case $other in
      "$at") text+=$'\n'"10.7.$at.1 node-$other" ;;
      2) text+=$'\n'"10.7.$at.$second node-2" ;;
      *) text+=$'\n'"10.7.$at.1$other node-$other" ;;
    esac
  done
  echo "$text" >"hosts-$at"
}

make_host() {
  local at=$1 last
  unshare --net --mount sleep infinity & host[$at]=$!
  until [ "$(readlink "/proc/${host[$at]}/ns/net")" != "$(readlink /proc/self/ns/net)" ] &&
    [ "$(readlink "/proc/${host[$at]}/ns/mnt")" != "$(readlink /proc/self/ns/mnt)" ]; do sleep 0.01; done
  ip link add "to$at" type veth peer name eth0 netns "${host[$at]}"
  ip link set "to$at" up
  for last in 254 11 12 13 14 22; do ip address add "10.7.$at.$last/24" dev "to$at"; done
  write_hosts "$at" 12
  on "$at" sh -c "ip link set lo up; ip link set eth0 up; ip address add 10.7.$at.1/24 dev eth0
    mount --bind '$PWD/hosts-$at' /etc/hosts"
}

# carry SECOND TO...: starts the relays to the given nodes. SECOND is the last byte of node 2's address.
carry() {
  local second=$1 ways=() from to last; shift
  for to in "$@"; do
    last=1$to; [ "$to" = 2 ] && last=$second
    for from in 1 2 3 4; do
      [ "$from" = "$to" ] || ways+=("10.7.$from.$last:7450=10.7.$to.1:7450")
    done
  done
  python3 "$relay" "$(awk "BEGIN { print $round_trip / 2 }")" "${ways[@]}" &
}
