apiVersion: v1
kind: Config
clusters:
  - name: test
    cluster: {server: "https://127.0.0.1:6443", insecure-skip-tls-verify: true}
users:
  - name: admin
    user: {token: test}
contexts:
  - name: test
    context: {cluster: test, user: admin}
current-context: test
