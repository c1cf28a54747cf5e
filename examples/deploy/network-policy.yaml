# Restricts access to the bank's ports. Replace the labels with your own before you apply it. Your
# network plugin must support network policies. Kubelet probes are always allowed.

apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: bank
spec:
  podSelector:
    matchLabels: { app: bank }
  policyTypes: [Ingress]
  ingress:
    # Cluster members, applications that use `Client`, and pods that run the `sixbells` CLI.
    - from:
        - podSelector:
            matchLabels: { app: bank }
        - podSelector:
            matchLabels: { bank-client: "true" }
      ports: [{ port: node }]
    # Only your authenticating proxy. Whoever has the token can make payments as any customer.
    - from:
        - podSelector:
            matchLabels: { bank-login: "true" }
      ports: [{ port: http }]
    # Only the Prometheus namespace, because this port has no authentication. From that namespace,
    # address the nodes as bank-0.bank.NAMESPACE and so on.
    - from:
        - namespaceSelector:
            matchLabels: { kubernetes.io/metadata.name: monitoring }
      ports: [{ port: admin }]
