apiVersion: kubescheduler.config.k8s.io/v1
kind: KubeSchedulerConfiguration
clientConnection: {kubeconfig: /run/kubernetes/kubeconfig}
leaderElection: {leaderElect: false}
profiles:
  # There is only one machine, so the scheduler ignores the anti-affinity of the nodes.
  - plugins:
      multiPoint:
        disabled: [{name: InterPodAffinity}]
