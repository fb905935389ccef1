{{- if (.Values.workers).enabled }}
{{- $name := .Release.Name }}
{{- $https := include "raftoral.https" . }}
{{- /* A key under `workers` replaces the nodes' value as a whole. */}}
{{- $values := omit .Values "replicas" }}
{{- range $key, $value := .Values.workers }}
{{- $_ := set $values $key $value }}
{{- end -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-workers
spec:
  {{- if not (kindIs "invalid" $values.replicas) }}
  replicas: {{ int $values.replicas }}
  {{- end }}
  # A worker has no port to probe. One that cannot start exits, which stops a rollout.
  minReadySeconds: 10
  selector: {matchLabels: {app: {{ $name }}-workers}}
  template:
    metadata:
      labels: {app: {{ $name }}-workers, {{ $name }}-client: "true"}
      {{- with $values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      terminationGracePeriodSeconds: {{ int ($values.terminationGracePeriodSeconds | default 60) }}  # A stop waits for the activities that are not safe to repeat.
      {{- range $key, $value := pick $values "imagePullSecrets" "serviceAccountName" "nodeSelector" "tolerations" }}
      {{- if $value }}
      {{- dict $key $value | toYaml | nindent 6 }}
      {{- end }}
      {{- end }}
      securityContext:
        runAsNonRoot: true
        runAsUser: {{ int $values.user }}
        fsGroup: {{ int $values.user }}
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: worker
          image: {{ quote $values.image }}
          args: [raftoral, worker]
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          {{- $settings := include "raftoral.workerSettings" (dict "Release" .Release "Values" $values) }}
          env: {{- include "raftoral.env" (dict "settings" $settings "given" $values.env) | nindent 12 }}
          {{- range $key, $value := pick $values "envFrom" "resources" }}
          {{- if $value }}
          {{- dict $key $value | toYaml | nindent 10 }}
          {{- end }}
          {{- end }}
          {{- if or $https $values.volumeMounts }}
          volumeMounts:
            {{- if $https }}
            - {name: tls, mountPath: /etc/raftoral/tls, readOnly: true}
            {{- end }}
            {{- with $values.volumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- end }}
      {{- if or $https $values.volumes }}
      volumes:
        {{- if $https }}
        # Only the CA's certificate: a node's key would give a worker all scopes.
        - name: tls
          secret: {secretName: {{ $name }}-0-tls, items: [{key: ca.crt, path: ca.crt}]}
        {{- end }}
        {{- with $values.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- end }}
{{- end }}
