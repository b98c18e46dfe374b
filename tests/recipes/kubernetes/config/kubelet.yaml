apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication:
  anonymous: {enabled: true}
  webhook: {enabled: false}
authorization: {mode: AlwaysAllow}
clusterDNS: [10.244.0.1]
clusterDomain: cluster.local
resolvConf: ""
# By default, a changed Secret reaches its pods only after a minute.
syncFrequency: 10s
# The kubelet does not own this machine, so it manages none of its resources.
cgroupsPerQOS: false
enforceNodeAllocatable: []
evictionHard: {memory.available: "0%"}
failSwapOn: false
oomScoreAdj: 0
featureGates: {KubeletInUserNamespace: true}
volumePluginDir: /run/kubernetes/plugins
