# A cluster of three nodes. docs/guides/kubernetes.md shows how to create the Secrets.
apiVersion: v1
kind: Service
metadata:
  name: pw
  labels: {app: portwarden}
spec:
  # Gives each node a name of its own, such as pw-0.pw. The nodes need the names before they are ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: portwarden}
  ports:
    - {name: client, port: 7601}
    - {name: peer, port: 7701}
    - {name: http, port: 7801}
---
apiVersion: v1
kind: Service
metadata:
  name: portwarden
  labels: {app: portwarden}
spec:
  selector: {app: portwarden}
  ports:
    - {name: client, port: 7601, targetPort: client}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: pw
spec:
  # The quorum. Unlike `maxUnavailable: 1`, this also protects it after somebody has scaled down to two pods.
  minAvailable: 2
  selector:
    matchLabels: {app: portwarden}
---
# Some clusters, such as those of GKE, admit the priority class of the nodes and agents only in a namespace with a quota.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: portwarden-critical-pods
spec:
  hard: {pods: "10000"}
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: [system-node-critical]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: pw
  labels: {app: portwarden}
spec:
  serviceName: pw
  # Do not change this number. --join, --expect, the certificates and the disruption budget are for exactly three nodes.
  replicas: 3
  # The first start needs all three nodes at the same time. With this policy, a rollout begins even if a pod is not ready,
  # so follow "Restart the nodes" in the guide before you change the template.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: portwarden}
  template:
    metadata:
      labels: {app: portwarden}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # If a training exhausts the memory of the machine, this class protects the pod from eviction and the OOM killer.
      priorityClassName: system-node-critical
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: portwarden}
      containers:
        - name: portwarden
          image: portwarden:0.11.0
          args:
            - serve
            - --data-dir=/var/lib/portwarden
            - --backup-dir=/var/backups/portwarden
            - --join=pw-0.pw:7701,pw-1.pw:7701,pw-2.pw:7701
            - --expect=3
            - --listen=0.0.0.0:7601
            - --listen-peer=0.0.0.0:7701
            - --listen-http=0.0.0.0:7801
            # Clients in other namespaces must be able to resolve this name.
            - --advertise=$(POD_NAME).pw.$(POD_NAMESPACE).svc:7601
            - --advertise-peer=$(POD_NAME).pw:7701
            - --ca=/etc/portwarden/ca/ca.crt
            - --cert=/etc/portwarden/nodes/$(POD_NAME).crt
            - --key=/etc/portwarden/nodes/$(POD_NAME).key
            - --log-format=json
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef: {fieldPath: metadata.namespace}
          ports:
            - {name: client, containerPort: 7601}
            - {name: peer, containerPort: 7701}
            - {name: http, containerPort: 7801}
          # A node first reads its snapshot and its log, and may wait for the others.
          startupProbe:
            httpGet: {path: /healthz, port: http, scheme: HTTPS}
            periodSeconds: 5
            failureThreshold: 120
          livenessProbe:
            httpGet: {path: /healthz, port: http, scheme: HTTPS}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http, scheme: HTTPS}
            periodSeconds: 5
          # The Service needs a moment to stop sending new clients to a pod that terminates.
          lifecycle:
            preStop:
              sleep: {seconds: 5}
          resources:
            requests: {cpu: 500m, memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/portwarden}
            - {name: backups, mountPath: /var/backups/portwarden}
            - {name: ca, mountPath: /etc/portwarden/ca, readOnly: true}
            # Kubernetes updates only a Secret that is mounted as a whole. The node then reloads its certificate.
            - {name: nodes, mountPath: /etc/portwarden/nodes, readOnly: true}
      volumes:
        - name: ca
          secret: {secretName: portwarden-ca}
        - name: nodes
          secret: {secretName: portwarden-nodes, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
    # Choose a storage class that does not fail together with that of `data`.
    - metadata:
        name: backups
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
