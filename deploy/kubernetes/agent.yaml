# An agent on each machine, which is a worker with the name of its Kubernetes node. docs/guides/kubernetes.md shows how to
# create the Secret with the access tokens.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: portwarden-agent
  labels: {app: portwarden-agent}
spec:
  selector:
    matchLabels: {app: portwarden-agent}
  template:
    metadata:
      labels: {app: portwarden-agent}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # If a training exhausts the memory of the machine, this class protects the pod from eviction and the OOM killer.
      priorityClassName: system-node-critical
      # The agent reports the ports and the processes of the machine, not of its container.
      hostNetwork: true
      hostPID: true
      dnsPolicy: ClusterFirstWithHostNet
      # Machines with GPUs often have one of these taints. Add those of your cluster.
      tolerations:
        - {key: nvidia.com/gpu, operator: Exists}
        - {key: amd.com/gpu, operator: Exists}
      containers:
        - name: agent
          image: portwarden:0.11.0
          args:
            - agent
            - --worker=$(NODE_NAME)
            - --address=$(HOST_IP)
            # Outside the NodePorts of Kubernetes, which are 30000 to 32767.
            - --range=service=20000-20999
            - --endpoints=pw-0.pw:7601,pw-1.pw:7601,pw-2.pw:7601
            - --ca=/etc/portwarden/ca/ca.crt
            - --token-file=/etc/portwarden/tokens/$(NODE_NAME)
            - --log-format=json
          env:
            - name: NODE_NAME
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
            - name: HOST_IP
              valueFrom:
                fieldRef: {fieldPath: status.hostIP}
            # On a machine with GPUs, these let the NVIDIA container runtime add the library that the agent reads them
            # with. Set runtimeClassName too if that runtime is not the default.
            - {name: NVIDIA_VISIBLE_DEVICES, value: all}
            - {name: NVIDIA_DRIVER_CAPABILITIES, value: utility}
          resources:
            requests: {cpu: 50m, memory: 64Mi}
          securityContext:
            # Only a privileged container sees the cgroups of the machine.
            privileged: true
            runAsUser: 0
            readOnlyRootFilesystem: true
          volumeMounts:
            - {name: machine-id, mountPath: /etc/machine-id, readOnly: true}
            # The agent saves the clusters that a recovery has replaced, and refuses them after its restart.
            - {name: cache, mountPath: /var/cache/portwarden}
            - {name: ca, mountPath: /etc/portwarden/ca, readOnly: true}
            # Kubernetes updates only a Secret that is mounted as a whole. The agent then reloads its token.
            - {name: tokens, mountPath: /etc/portwarden/tokens, readOnly: true}
      volumes:
        - name: machine-id
          hostPath: {path: /etc/machine-id, type: File}
        - name: cache
          hostPath: {path: /var/cache/portwarden, type: DirectoryOrCreate}
        - name: ca
          secret: {secretName: portwarden-ca}
        - name: tokens
          secret: {secretName: portwarden-agents, defaultMode: 0400}
