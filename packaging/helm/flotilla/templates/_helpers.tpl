{{/* The name of all objects. The peers' addresses contain it, so it must never change. */}}
{{- define "flotilla.name" -}}
{{- $name := ternary .Release.Name (printf "%s-flotilla" .Release.Name) (contains "flotilla" .Release.Name) -}}
{{- if gt (len $name) 52 -}}
{{- fail (printf "the name %s has more than 52 characters: choose a shorter release name" $name) -}}
{{- end -}}
{{- $name -}}
{{- end }}

{{- define "flotilla.selector" -}}
app.kubernetes.io/name: flotilla
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "flotilla.labels" -}}
{{ include "flotilla.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* The DNS name of the Service for clients. */}}
{{- define "flotilla.service" -}}
{{ include "flotilla.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The DNS domain in which each pod has a name. */}}
{{- define "flotilla.domain" -}}
{{ include "flotilla.name" . }}-peers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The addresses of all peers. It takes a list: the root context, a port and a separator. */}}
{{- define "flotilla.addresses" -}}
{{- $root := index . 0 -}}
{{- range $number := until (int $root.Values.replicas) -}}
{{- if $number }}{{ index $ 2 }}{{ end -}}
{{ include "flotilla.name" $root }}-{{ $number }}.{{ include "flotilla.domain" $root }}:{{ index $ 1 }}
{{- end -}}
{{- end }}

{{/* The ports that clients use. */}}
{{- define "flotilla.clientPorts" -}}
- {name: store, port: 7110, targetPort: store}
{{- if .Values.rocketmq.enabled }}
- {name: rocketmq, port: 9876, targetPort: rocketmq}
{{- end }}
{{- if .Values.oxia.enabled }}
- {name: oxia, port: 6648, targetPort: oxia}
{{- end }}
{{- end }}

{{/* The fields that the pods of the peers and of the backups share. */}}
{{- define "flotilla.pod" -}}
automountServiceAccountToken: false
# The variables for a Service named flotilla would have the prefix of Flotilla's settings.
enableServiceLinks: false
securityContext: {{ toJson .Values.podSecurityContext }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- end }}

{{/* The fields that their containers share. */}}
{{- define "flotilla.container" -}}
image: "{{ required "set image.repository to the repository of your image" .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* The name in the node certificate, in quotes. `settings` may have it too. */}}
{{- define "flotilla.nodeName" -}}
{{- $line := regexFind `(?m)^\s*tls_node_name\s*=\s*["'][^"']+` .Values.settings -}}
{{- .Values.tls.nodeName | default (regexFind `[^"']+$` $line) | default "node.flotilla" | quote -}}
{{- end }}

{{/* The volume with the node certificate, if the cluster has TLS. */}}
{{- define "flotilla.tlsVolume" -}}
{{- with .Values.tls }}
{{- if .secretName -}}
- name: tls
  secret:
    secretName: {{ .secretName | quote }}
    defaultMode: 288 # 0440
    items:
      - {key: {{ .keys.ca | quote }}, path: ca.pem}
      - {key: {{ .keys.cert | quote }}, path: cert.pem}
      - {key: {{ .keys.key | quote }}, path: key.pem}
      {{- with .keys.revoked }}
      - {key: {{ quote . }}, path: revoked.pem}
      {{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* With --reuse-values, the chart of 0.3 passes on its default of 60 s, and no tls.nodeName. */}}
{{- define "flotilla.stopWait" -}}
{{- $wait := int64 .Values.stopWaitSeconds }}
{{- ternary 31536000 $wait (and (eq $wait 60) (not (hasKey .Values.tls "nodeName"))) }}
{{- end }}

{{/* The value of --lost-stores. The name of a pod becomes its address. */}}
{{- define "flotilla.lostStores" -}}
{{- range $index, $store := .Values.recovery.lostStores -}}
{{- if $index }},{{ end -}}
{{- if not (kindIs "string" $store) }}{{ int64 $store }}
{{- else if regexMatch "-[0-8]$" $store }}{{ $store }}.{{ include "flotilla.domain" $ }}:7110
{{- else }}{{ $store }}
{{- end -}}
{{- end -}}
{{- end }}

{{/* What the init container does: dry-run, recover, or nothing. */}}
{{- define "flotilla.recoveryMode" -}}
{{- $recovery := .Values.recovery | default dict }}
{{- if or $recovery.dryRun (has "--dry-run" ($recovery.flags | default list)) }}dry-run
{{- else if $recovery.name }}recover
{{- end }}
{{- end }}
