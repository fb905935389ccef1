{{- $name := .Release.Name }}
{{- $old := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $oldImage := "" }}
{{- range dig "spec" "template" "spec" "containers" list $old }}
{{- if eq .name "node" }}
{{- $oldImage = .image }}
{{- end }}
{{- end }}
{{- /* A cluster that is down cannot respond, and must stay repairable. `helm template` sees no cluster, so it always checks. */}}
{{- $isDown := and $old (not (dig "status" "readyReplicas" 0 $old)) }}
{{- if and (.Values.releaseCheck).tokenSecretName (ne $oldImage .Values.image) (not $isDown) }}
{{- $https := include "raftoral.https" . -}}
# Replays the live runs on the new image before any node stops. Their values stay in this pod.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-check
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation  # The log stays until the next check.
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {app: {{ $name }}-check, {{ $name }}-client: "true"}
    spec:
      restartPolicy: Never
      {{- range $key, $value := pick .Values "imagePullSecrets" "serviceAccountName" "nodeSelector" "tolerations" }}
      {{- if $value }}
      {{- dict $key $value | toYaml | nindent 6 }}
      {{- end }}
      {{- end }}
      securityContext:
        runAsNonRoot: true
        runAsUser: {{ int .Values.user }}
        fsGroup: {{ int .Values.user }}
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: check
          image: {{ quote .Values.image }}
          args:
            {{- toYaml (.Values.releaseCheck.command | default (list "raftoral" "replay-check")) | nindent 12 }}
            - --fetch
            - --verdict
            - --may-stay
            - --node=http{{ if $https }}s{{ end }}://{{ $name }}-api:7480
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          env: {{- include "raftoral.env" (dict "settings" (include "raftoral.checkSettings" .) "given" .Values.env) | nindent 12 }}
          {{- range $key, $value := pick .Values "envFrom" "resources" }}
          {{- if $value }}
          {{- dict $key $value | toYaml | nindent 10 }}
          {{- end }}
          {{- end }}
          {{- if or $https .Values.volumeMounts }}
          volumeMounts:
            {{- if $https }}
            - {name: tls, mountPath: /etc/raftoral/tls, readOnly: true}
            {{- end }}
            {{- with .Values.volumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- end }}
      {{- if or $https .Values.volumes }}
      volumes:
        {{- if $https }}
        # Only the CA's certificate: a node's key would give all scopes.
        - name: tls
          secret: {secretName: {{ $name }}-0-tls, items: [{key: ca.crt, path: ca.crt}]}
        {{- end }}
        {{- with .Values.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- end }}
{{- end }}

{{- define "raftoral.checkSettings" -}}
- name: RAFTORAL_TOKEN
  valueFrom: {secretKeyRef: {name: {{ quote .Values.releaseCheck.tokenSecretName }}, key: token}}
{{- if include "raftoral.https" . }}
- {name: RAFTORAL_CLIENT_TLS, value: /etc/raftoral/tls}
{{- end }}
{{- end }}
