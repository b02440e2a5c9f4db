# Helpers for the compose cluster tests: three nodes with their own project, names and ports, started from a freshly
# built image and removed on exit. If LOGRAFT is set, the image contains that binary. Source this after lib.sh.
#
#     source "$REPO/scripts/ci-parts/containers.sh"
#     start_containers "$@"                  # takes --keep: leave the cluster running after a failure; and --tls
#
# shellcheck shell=bash

export COMPOSE_PROJECT_NAME="lograft-test-$$"
export LOGRAFT_CONTAINER_PREFIX=$COMPOSE_PROJECT_NAME
# Only selects the tag, because scripts/release-parts/image builds the image. The images of other clusters stay as they
# are.
export LOGRAFT_PROFILE=test
export LOGRAFT_N1_PORT=12379 LOGRAFT_N2_PORT=13379 LOGRAFT_N3_PORT=14379
readonly nodes=(n1 n2 n3)
declare -A endpoint=(
    [n1]="127.0.0.1:$LOGRAFT_N1_PORT" [n2]="127.0.0.1:$LOGRAFT_N2_PORT" [n3]="127.0.0.1:$LOGRAFT_N3_PORT"
)
work="$(mktemp -d)"
keep=false
lograft="$work/lograft"
started_ms=$(uptime_ms)
step="preparation"

files=(--file "$REPO/docker-compose.yml")
compose() { docker-compose "${files[@]}" "$@"; }
container() { echo "$LOGRAFT_CONTAINER_PREFIX-$1"; }

step() {
    step="$*"
    printf '[%5.1f s] %s\n' "$((($(uptime_ms) - started_ms) / 100))e-1" "$step"
}

finish() {
    local status=$? node
    trap - EXIT
    if ((status != 0)); then
        say "FAILED at: $step"
        for node in "${nodes[@]}"; do
            # A paused container neither responds nor stops.
            docker unpause "$(container "$node")" || true
            printf -- '--- %s: ' "$node"
            docker inspect --format \
                '{{.State.Status}}, exit code {{.State.ExitCode}}, {{.State.Health.Status}}, out of memory: {{.State.OOMKilled}}' \
                "$(container "$node")" || true
            "$lograft" status --endpoints "${endpoint[$node]}" || true
            docker logs --tail 40 "$(container "$node")" || true
        done >&2 2>&1
    fi
    if ((status != 0)) && $keep; then
        say "left running; remove it with: docker-compose --project-name $COMPOSE_PROJECT_NAME down --volumes"
    else
        compose down --volumes --timeout 10 >"$work/down.log" 2>&1 || { cat "$work/down.log" >&2; status=1; }
    fi
    rm -rf "$work"
    exit "$status"
}

# try COMMAND…: runs lograft with a timeout. Writes are never retried, to verify that users need not retry either.
try() { timeout 20 "$lograft" "$@" || die "lograft $* exited with code $?"; }

# expect_value NODE KEY VALUE: a linearizable read through that node.
expect_value() {
    local got
    got="$(try get "$2" --endpoints "${endpoint[$1]}" --print-value-only)"
    [[ $got == "$3" ]] || die "$1 returned '$got' for $2, not '$3'"
}

healthy() {
    local node
    for node in "$@"; do
        [[ "$(docker inspect --format '{{.State.Health.Status}}' "$(container "$node")")" == healthy ]] || return 1
    done
}

# leader_among NODE…: prints the name of the node that reports to be leader; false if none does.
leader_among() {
    local node
    for node in "$@"; do
        [[ "$(status_field "$lograft" "${endpoint[$node]}" role)" == [Ll]eader ]] && echo "$node" && return 0
    done
    return 1
}

# caught_up: all three have the same applied index and state hash.
caught_up() {
    local node seen=()
    for node in "${nodes[@]}"; do
        seen+=("$(status_field "$lograft" "${endpoint[$node]}" applied_index)/$(
            status_field "$lograft" "${endpoint[$node]}" state_hash)")
    done
    [[ ${seen[0]} == [0-9]*/?* && ${seen[0]} == "${seen[1]}" && ${seen[0]} == "${seen[2]}" ]] || return 1
    # shellcheck disable=SC2034  # for the scripts that source this file
    agreed="${seen[0]}"
}

# without NODE: prints the other two.
without() {
    local node
    for node in "${nodes[@]}"; do [[ $node == "$1" ]] || echo "$node"; done
}

# use_tls: enables TLS for the cluster and its clients.
use_tls() {
    local node
    files+=(--file "$REPO/docker-compose.tls.yml")
    for node in "${nodes[@]}"; do endpoint[$node]="https://${endpoint[$node]}"; done
    export LOGRAFT_CACERT="$work/certs/ca.crt" LOGRAFT_CERT="$work/certs/admin.crt" LOGRAFT_KEY="$work/certs/admin.key"
    curl_tls=(--cacert "$LOGRAFT_CACERT" --cert "$LOGRAFT_CERT" --key "$LOGRAFT_KEY")
}
# shellcheck disable=SC2034  # for the scripts that source this file
curl_tls=()

# start_containers [--tls] [--keep]: builds the image and starts three nodes; returns when they are healthy and have a
# leader.
start_containers() {
    local flag
    for flag in "$@"; do
        case "$flag" in
        --tls) use_tls ;;
        --keep) keep=true ;;
        *) die "usage: $0 [--tls] [--keep]" ;;
        esac
    done
    trap finish EXIT
    trap 'exit 130' INT TERM

    ensure_docker
    have docker-compose || die "docker-compose is missing: run scripts/install-tools"
    for node in "${nodes[@]}"; do
        port_free "${endpoint[$node]##*:}" || die "${endpoint[$node]} is in use: stop the program that listens there"
    done

    step "the image, which runs as a numeric user"
    "$REPO/scripts/release-parts/image" --tag "$LOGRAFT_PROFILE" ${LOGRAFT_DYNAMIC:+--libraries} "$lograft" ${LOGRAFT:+"$LOGRAFT"}
    [[ "$(docker inspect --format '{{.Config.User}}' "lograft:$LOGRAFT_PROFILE")" == 65532:65532 ]]
    docker tag "lograft:$LOGRAFT_PROFILE" "lograft:$LOGRAFT_PROFILE-certificates"

    step "docker-compose up: three nodes become healthy"
    compose up --detach >"$work/up.log" 2>&1 || { cat "$work/up.log" >&2; exit 1; }
    wait_until 60 "three healthy containers" healthy "${nodes[@]}"
    [[ -z ${LOGRAFT_CACERT:-} ]] || docker cp "$(container certificates):/var/lib/certs/admin/." "$work/certs" >/dev/null
    wait_until 20 "a leader" leader_among "${nodes[@]}"
}

# Writes that must be acknowledged through a node before it counts as serving.
readonly WRITES=10

# load NODE: sets distinct keys through that node until the stop file exists, and records the acknowledged writes. The
# outcome of the other writes is unknown.
load() {
    local node=$1 number
    for ((number = 1; ; number++)); do
        [[ -d $work && ! -e $work/stop ]] || return 0
        if "$lograft" set "load/$node/$number" "$node.$number" --endpoints "${endpoint[$node]}" \
            --dial-timeout 1s --command-timeout 2s >/dev/null 2>>"$work/refused-$node"; then
            echo "load/$node/$number" >>"$work/acknowledged-$node"
        else
            # An unreachable node fails at once, hundreds of times per second.
            sleep 0.1
        fi
    done
}

acknowledged() { wc -l <"$work/acknowledged-$1"; }

# has_acknowledged NODE COUNT: that many writes were acknowledged through that node.
has_acknowledged() { (($(acknowledged "$1") >= $2)); }

# expect_progress NODE…: each node acknowledges writes from now on.
expect_progress() {
    local node
    for node in "$@"; do
        wait_until 30 "$WRITES writes through $node" has_acknowledged "$node" "$(($(acknowledged "$node") + WRITES))"
    done
}

# current_leader: prints the name of the leader.
current_leader() {
    wait_until 30 "a leader" leader_among "${nodes[@]}"
    leader_among "${nodes[@]}"
}

# expect_all_acknowledged NODE: this node lists every acknowledged write of all nodes, with its value.
expect_all_acknowledged() {
    local missing
    "$lograft" list --prefix load/ --command-timeout 20s --endpoints "${endpoint[$1]}" |
        paste - - | sort >"$work/found"
    sort "$work"/acknowledged-* | awk -F/ '{ print $0 "\t" $2 "." $3 }' | sort >"$work/wanted"
    missing="$(comm -23 "$work/wanted" "$work/found")"
    [[ -z $missing ]] || die "acknowledged writes are missing when read through $1: $missing"
}

# start_load: runs `load` on every node.
start_load() {
    local node
    jobs_of_load=()
    for node in "${nodes[@]}"; do
        touch "$work/acknowledged-$node" "$work/refused-$node"
        load "$node" &
        jobs_of_load+=("$!")
    done
    expect_progress "${nodes[@]}"
}

# stop_load: ends the load, and reads every acknowledged write through every node.
stop_load() {
    local node
    touch "$work/stop"
    wait "${jobs_of_load[@]}"
    wait_until 60 "equal applied indexes and state hashes" caught_up
    caught_up
    for node in "${nodes[@]}"; do expect_all_acknowledged "$node"; done
}

# votes NODE: whether that member is a voter and its data directory is pinned.
votes() { "$lograft" member list --endpoints "$(all_endpoints)" | grep -q "^[0-9]*, $1, voter.*, pinned"; }

all_endpoints() { echo "${endpoint[n1]},${endpoint[n2]},${endpoint[n3]}"; }

# destroy NODE: deletes its container and its volume.
destroy() {
    docker rm --force "$(container "$1")" >/dev/null
    docker volume rm "${COMPOSE_PROJECT_NAME}_$1" >/dev/null
}

# recreate NODE: starts a destroyed node as the compose file defines it.
recreate() {
    compose up --detach --no-deps "$1" >"$work/up.log" 2>&1 || { cat "$work/up.log" >&2; exit 1; }
}

# replace NODE: destroys it, and has an operator add a new member in its place.
replace() {
    local node=$1 others
    destroy "$node"
    mapfile -t others < <(without "$node")
    try member replace "$node" --command-timeout 15s --endpoints "${endpoint[${others[0]}]},${endpoint[${others[1]}]}" >/dev/null
    recreate "$node"
}
