# Maintenance of the machines stops one node at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ quote .Release.Name }}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {{ include "raftoral.labels" . }}}
