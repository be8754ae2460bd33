#!/usr/bin/env bash
# A Kubernetes with one node, our image and RabbitMQ's cluster operator. It has no kube-proxy, so clients connect to pods.
# test_operator.py starts it as the first process of new PID and mount namespaces, so that its end takes along every pod and mount.
# Its logs and its kubeconfig are in the current directory. It ends when one of its servers ends.
set -euo pipefail

PATH=$CACHE/kubernetes/bin:$PATH
NODE=10.88.0.1
RUNTIME=/run/containerd/containerd.sock
export KUBECONFIG=$PWD/kubeconfig KUBECACHEDIR=$PWD/cache

serve() { "$@" >"${1##*/}.log" 2>&1 & }
retry() { until "$@"; do sleep 0.2; done; }
# cover FILE TEXT: the file has this text, in this mount namespace only.
cover() { echo "$2" >"${1##*/}" && mount --bind "${1##*/}" "$1"; }

mkdir -p /run/containerd
for directory in /run/containerd /var/lib /var/log; do mount -t tmpfs tmpfs "$directory"; done
# The kubelet would set these for the whole machine.
for setting in vm/{overcommit_memory,panic_on_oom} kernel/{panic,panic_on_oops} kernel/keys/root_max{keys,bytes}; do
  cover "/proc/sys/$setting" 0
done
# The operator asks the pods by their names.
cover /etc/resolv.conf "nameserver $NODE"$'\n'"search cluster.local"

ip link add pods up type bridge
ip address add "$NODE/24" dev pods
# Docker has set the policy to DROP.
iptables -I FORWARD -i pods -o pods -j ACCEPT
mkdir cni
cat >cni/pods.conflist <<EOF
{"cniVersion": "1.0.0", "name": "pods", "plugins": [
  {"type": "bridge", "bridge": "pods", "ipam": {"type": "host-local", "subnet": "${NODE%.*}.0/24"}}
]}
EOF

cat >containerd.toml <<EOF
version = 2
root = "$PWD/containerd"
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "pause:1"
cni = { bin_dir = "$CACHE/kubernetes/lib/cni", conf_dir = "$PWD/cni" }
netns_mounts_under_state_dir = true
disable_apparmor = true
# Root may lack the capability to lower a score.
restrict_oom_score_adj = true
EOF
serve containerd --config containerd.toml

openssl genrsa -out accounts.key
echo secret,admin,admin,system:masters >tokens
kubectl config set-cluster test --server https://127.0.0.1:6443 --insecure-skip-tls-verify
kubectl config set-credentials admin --token secret
kubectl config set-context test --cluster test --user admin
kubectl config use-context test
serve etcd --data-dir /var/lib/etcd
serve kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir certificates --token-auth-file tokens \
  --advertise-address "$NODE" --service-cluster-ip-range 10.89.0.0/24 --kubelet-preferred-address-types InternalIP \
  --service-account-issuer test --service-account-key-file accounts.key --service-account-signing-key-file accounts.key

docker import --change 'ENTRYPOINT ["/bin/sleep", "infinity"]' "$CACHE/debian/slim.tar" pause:1
docker save pause:1 warren:4-management | ctr --address "$RUNTIME" --namespace k8s.io images import -
retry kubectl get --raw /readyz
kubectl create --filename "$CACHE/operator/definition.yaml"

serve kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --flex-volume-plugin-dir /var/lib/plugins
serve kube-scheduler --kubeconfig kubeconfig --leader-elect=false
cat >kubelet.yaml <<EOF
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix://$RUNTIME
authentication: { anonymous: { enabled: true }, webhook: { enabled: false } }
authorization: { mode: AlwaysAllow }
clusterDNS: [$NODE]
clusterDomain: cluster.local
resolvConf: ""
volumePluginDir: /var/lib/plugins
# The kubelet neither manages the machine's resources nor objects to them.
cgroupsPerQOS: false
enforceNodeAllocatable: []
evictionHard: { memory.available: "0%" }
imageGCHighThresholdPercent: 100
failSwapOn: false
oomScoreAdj: 0
EOF
serve kubelet --config kubelet.yaml --kubeconfig kubeconfig --hostname-override node --node-ip "$NODE"
cat >Corefile <<EOF
. {
  bind $NODE
  kubernetes cluster.local {
    kubeconfig kubeconfig test
  }
}
EOF
serve coredns

# The operator ends unless the API's discovery lists its resource, which happens later than the resource is served.
is_discovered() { [[ $(kubectl api-resources) == *RabbitmqCluster* ]]; }
retry is_discovered
OPERATOR_NAMESPACE=default serve "$CACHE/operator/operator"
wait -n
