{{- if not (regexMatch "^[a-z][a-z0-9-]{0,51}$" .Release.Name) }}
{{- fail "the release names Services and pods: use a letter, then at most 51 of a-z, 0-9 and -" }}
{{- end -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ quote .Release.Name }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # Nodes must find each other before they are ready.
  selector: {{ include "raftoral.labels" . }}
  ports: [{name: peers, port: 7400}]
---
# For clients: it leads to the nodes that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-api
spec:
  selector: {{ include "raftoral.labels" . }}
  ports: [{name: http, port: 7480}]
{{- with (.Values.web).port }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-web
spec:
  selector: {{ include "raftoral.labels" $ }}
  ports: [{name: web, port: {{ int . }}}]
{{- end }}
