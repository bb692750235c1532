# A single host, whose platform assigns the user ids, with daily full backups to an existing claim.
separateHosts: preferred
zones: {enabled: false}
listeners: {ws: true}
loadBalancer: {enabled: true}
networkPolicy: {enabled: false}
podSecurityContext: {runAsUser: null, runAsGroup: null, fsGroup: null}
settings: {allow_anonymous: true}
backup:
  schedule: 0 3 * * *
  incremental: false
  keep: 7
  claim: {existingClaim: archive}
