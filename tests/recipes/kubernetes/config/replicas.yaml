# Two replicas of a scheduler. They borrow the host's Python, because the test pulls no images.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: replica
  namespace: team
spec:
  replicas: 2
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: replica}
  template:
    metadata:
      labels: {app: replica}
    spec:
      containers:
        - name: replica
          image: pause:test
          command: [/usr/bin/python3, -u, /replica/allocate.py]
          env:
            - {name: PORTWARDEN_ENDPOINTS, value: "portwarden.default.svc:7601"}
            - {name: PORTWARDEN_CA, value: /replica/ca.crt}
            - {name: PORTWARDEN_CERT, value: /replica/team.crt}
            - {name: PORTWARDEN_KEY, value: /replica/team.key}
            - {name: PYTHONPATH, value: /packages}
          securityContext: {runAsUser: 0}
          volumeMounts:
            - {name: usr, mountPath: /usr, readOnly: true}
            - {name: packages, mountPath: /packages, readOnly: true}
            - {name: replica, mountPath: /replica, readOnly: true}
      volumes:
        - {name: usr, hostPath: {path: /usr}}
        - {name: packages, hostPath: {path: /run/home/root/packages}}
        - {name: replica, hostPath: {path: /run/home/root/replica}}
