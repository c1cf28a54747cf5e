# Which pods may reach the bank's ports. Put your own labels in, then apply it. The cluster's network plugin must enforce policies.
# The probes of Kubernetes come from the pod's own machine, and always pass.

apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: bank
spec:
  podSelector:
    matchLabels: { app: bank }
  policyTypes: [Ingress]
  ingress:
    # The members, programs with a `Client`, and the pod in which operators run `sixbells`.
    - from:
        - podSelector:
            matchLabels: { app: bank }
        - podSelector:
            matchLabels: { bank-client: "true" }
      ports: [{ port: node }]
    # Only your login. Any other caller could pay, and name any customer.
    - from:
        - podSelector:
            matchLabels: { bank-login: "true" }
      ports: [{ port: http }]
    # The namespace of Prometheus. This port has no password. From there, the nodes are bank-0.bank.NAMESPACE and so on.
    - from:
        - namespaceSelector:
            matchLabels: { kubernetes.io/metadata.name: monitoring }
      ports: [{ port: admin }]
