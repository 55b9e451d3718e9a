# Functions shared by the k3s scripts: a single server with a replicated SQLite datastore.
# Reads K3S_UNIT, K3S_DATA, K3S_NODE, K3S_OPTIONS, DRAIN_SECONDS.
# shellcheck shell=sh
K3S_UNIT=${K3S_UNIT:-auto}
DEFAULT_DATA=/var/lib/rancher/k3s
K3S_DATA=${K3S_DATA:-$DEFAULT_DATA}
K3S_NODE=${K3S_NODE:-}
K3S_OPTIONS=${K3S_OPTIONS:-}
DRAIN_SECONDS=${DRAIN_SECONDS:-30}
CHECK_SECONDS=${CHECK_SECONDS:-4}
# Also read by wait_ready.
export UNIT_USED=

find_server() {
    require_command k3s "install it with INSTALL_K3S_SKIP_ENABLE=true and INSTALL_K3S_SKIP_START=true, the same version on both nodes"
    case $K3S_UNIT in
        none) ;;
        auto) if unit_exists k3s.service; then UNIT_USED=k3s.service; fi ;;
        *) use_configured_unit K3S_UNIT "$K3S_UNIT" ;;
    esac
}

kube() { timeout -k 1 "$CHECK_SECONDS" k3s kubectl "$@"; }

# Sets `node` to the name of this node in Kubernetes, unless K3S_NODE specifies it. k3s takes that name from an
# option, a variable or one of several files, so it is read from the kubelet's credentials instead. Before
# Kubernetes 1.28, which added that request, the host name is assumed.
find_node() {
    node=$K3S_NODE
    whoami_output=
    [ -z "$node" ] || return 0

    if whoami_output=$(kube --kubeconfig "$K3S_DATA/agent/kubelet.kubeconfig" auth whoami -o 'jsonpath={.status.userInfo.username}' 2>&1); then
        node=$(print_line "$whoami_output" | sed -n 's/^system:node://p')
    fi
    [ -n "$node" ] || node=$(uname -n | tr '[:upper:]' '[:lower:]')
}

# is_refusal OUTPUT: succeeds if the server has responded, but it or kubectl rejects the other's
# credentials. An expired certificate of the server stops all clients, and a restart renews it.
is_refusal() {
    case $1 in
        *"certificate has expired"*) return 1 ;;
        *"You must be logged in"* | *"(Forbidden)"* | *"x509: "*) return 0 ;;
    esac
    return 1
}

# classify_error OUTPUT PROBLEM: sets the results of `examine_api` after a failed request.
classify_error() {
    if is_refusal "$1"; then
        api_state=refused
        api_problem="the API server refuses the requests of the check. Test them with 'k3s kubectl get nodes': $1"
    else
        api_state=failed
        api_problem=$2
    fi
}

# Sets `api_state` to ready, refused or failed, and `api_problem` to the cause.
examine_api() {
    api_output=$(kube get --raw /readyz 2>&1)
    case $? in
        0) examine_node ;;
        124 | 137) classify_error "" "the API server did not respond within $CHECK_SECONDS s" ;;
        *) classify_error "$api_output" "the API server is not ready: $api_output" ;;
    esac
}

examine_node() {
    find_node
    api_problem="node $node is not Ready (see 'k3s kubectl describe node $node')"

    if ! api_output=$(kube get node "$node" -o 'jsonpath={.status.conditions[?(@.type=="Ready")].status}' 2>&1); then
        # If the kubelet's credentials were refused, the name is only a guess.
        classify_error "$api_output $whoami_output" "$api_problem: $api_output"
    elif print_line "$api_output" | grep -q '^True'; then
        api_state=ready
    else
        api_state=failed
    fi
}

running() {
    if [ -n "$UNIT_USED" ]; then
        case $(systemctl is-active "$UNIT_USED" 2> /dev/null || :) in active | activating | reloading) print_line "$UNIT_USED" ;; esac
    else
        pid_of_launched k3s
    fi
}

# Called by `audit` while the application is running on this node.
audit_application() {
    find_server
    examine_api
    [ "$api_state" != refused ] || report_refusal "$api_problem"

    # The default directory of local-path volumes.
    if [ -d "$K3S_DATA/storage" ] && [ -n "$(ls -A -- "$K3S_DATA/storage")" ]; then
        check_replicated "a persistent volume" "$K3S_DATA/storage"
    fi
}
