# Functions shared by the k3s scripts: a single server with a replicated SQLite datastore.
# Reads K3S_UNIT, K3S_DATA, K3S_NODE, K3S_OPTIONS, DRAIN_SECONDS.
# shellcheck shell=sh
K3S_UNIT=${K3S_UNIT:-auto}
K3S_DATA=${K3S_DATA:-/var/lib/rancher/k3s}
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
is_responding() { [ -n "$(running)" ] && kube get --raw /readyz > /dev/null 2>&1; }

# Sets `node` to the name of this node in Kubernetes, unless K3S_NODE specifies it. k3s takes that name from an
# option, a variable or one of several files, so it is read from the kubelet's credentials instead. Before
# Kubernetes 1.28, which added that request, the host name is assumed.
find_node() {
    node=$K3S_NODE
    [ -z "$node" ] || return 0
    node=$(kube --kubeconfig "$K3S_DATA/agent/kubelet.kubeconfig" auth whoami -o 'jsonpath={.status.userInfo.username}' 2> /dev/null)
    case $node in
        system:node:?*) node=${node#system:node:} ;;
        *) node=$(uname -n | tr '[:upper:]' '[:lower:]') ;;
    esac
}

node_is_ready() {
    find_node
    [ "$(kube get node "$node" -o 'jsonpath={.status.conditions[?(@.type=="Ready")].status}' 2> /dev/null)" = True ]
}

running() {
    if [ -n "$UNIT_USED" ]; then
        case $(systemctl is-active "$UNIT_USED" 2> /dev/null || :) in active | activating | reloading) print_line "$UNIT_USED" ;; esac
    else
        pid_of_launched k3s
    fi
}
