# Generated from the models by `python -m dnsproxy.kubernetes.dyndns.crd`. Do not edit.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: domains.dyndns.contrib.strato.com
spec:
  group: dyndns.contrib.strato.com
  names:
    kind: Domain
    listKind: DomainList
    plural: domains
    singular: domain
  scope: Namespaced
  versions:
  - name: v1alpha1
    served: true
    storage: true
    subresources:
      status: {}
    additionalPrinterColumns:
    - name: Fqdn
      jsonPath: .spec.fqdn
      type: string
    - name: IP Address
      jsonPath: .status.ipAddress
      type: string
    - name: Mode
      jsonPath: .status.mode
      type: string
    - name: Successful
      jsonPath: .status.lastResult
      type: boolean
    - name: Last Run
      jsonPath: .status.lastLoop
      type: string
    - name: Enabled
      jsonPath: .spec.enabled
      type: boolean
    schema:
      openAPIV3Schema:
        type: object
        description: Defined by dnsproxy 0.15.0
        properties:
          apiVersion:
            type: string
          kind:
            type: string
          metadata:
            type: object
          spec:
            description: A host name, its password, and the sources of its addresses.
            properties:
              fqdn:
                description: The host name whose DNS records are updated.
                maxLength: 253
                pattern: ^[^\s*_.@:/]{1,63}(\.[^\s*_.@:/]{1,63})+$
                type: string
              ipAddress:
                description: A fixed IPv4 address, which selects Manual mode.
                pattern: ^((25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])\.){3}(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])$
                type: string
              enabled:
                description: Whether the records are updated.
                type: boolean
                default: true
              interval:
                description: Minutes between checks.
                maximum: 2147483647
                minimum: 5
                type: integer
                default: 5
                format: int32
              password:
                description: The DynDNS password.
                properties:
                  name:
                    description: Name of a Secret that has the key password.
                    type: string
                  namespace:
                    description: Namespace of the Secret. Defaults to that of the Domain.
                    type: string
                  file:
                    description: A file that contains the password.
                    type: string
                  env:
                    description: An environment variable that contains the password.
                    type: string
                  credential:
                    description: A systemd credential (LoadCredential=).
                    type: string
                type: object
              ipv6Address:
                description: A fixed IPv6 address.
                format: ipv6
                type: string
              families:
                description: The address families to update. Defaults to those of the fixed addresses,
                  or ipv4.
                items:
                  enum:
                  - ipv4
                  - ipv6
                  type: string
                type: array
              username:
                description: The user name. Defaults to the fqdn.
                type: string
              endpoint:
                description: The URL of the dyndns2 update service.
                pattern: ^https://
                type: string
              sources:
                description: Where to detect the public addresses.
                properties:
                  ipv4:
                    description: Sources of the IPv4 address, in order.
                    items:
                      type: string
                    type: array
                  ipv6:
                    description: Sources of the IPv6 address, in order.
                    items:
                      type: string
                    type: array
                type: object
              quorum:
                description: How many sources must agree on a change. Defaults to 2, or 1 with a single
                  source.
                maximum: 5
                minimum: 1
                type: integer
              suffix:
                description: Host bits to append to a detected IPv6 prefix, such as ::1:2:3:4/64.
                type: string
              allowRanges:
                description: Non-public ranges that may be published.
                items:
                  type: string
                type: array
              refreshDays:
                description: Resend an unchanged record after this many days. Off by default.
                minimum: 25
                type: integer
              afterAbuse:
                description: 'What to do after an abuse response: wait an hour or longer, or stop until
                  resumed.'
                enum:
                - wait
                - stop
                type: string
              checkDns:
                description: Set it to false if DNS differs on purpose, so that the record is not looked
                  up.
                type: boolean
            required:
            - fqdn
            - password
            type: object
          status:
            description: The status of a Domain. Times are RFC 3339 in UTC.
            properties:
              enabled:
                type: boolean
              ipAddress:
                description: The first address that the provider accepted.
                type: string
              mode:
                enum:
                - Manual
                - Dynamic
                type: string
              lastLoop:
                description: When the record was last checked.
                format: date-time
                type: string
              lastResult:
                description: Whether the record is up to date.
                type: boolean
              phase:
                description: The state, such as pending, in-sync, held or halted.
                type: string
              ipv4:
                description: The IPv4 address that the provider accepted.
                type: string
              ipv6:
                description: The IPv6 address that the provider accepted.
                type: string
              lastAttempt:
                description: When an update was last sent.
                format: date-time
                type: string
              lastSuccess:
                description: When an update was last accepted.
                format: date-time
                type: string
              lastChange:
                description: When the published addresses last changed.
                format: date-time
                type: string
              lastCode:
                description: The last response code, or the kind of failure.
                type: string
              message:
                description: The current problem, and how to fix it.
                type: string
              nextRun:
                description: When the record is checked next.
                format: date-time
                type: string
              heldUntil:
                description: When the hold on updates ends.
                format: date-time
                type: string
              heldReason:
                description: Why updates are on hold.
                type: string
              consecutiveFailures:
                type: integer
              observedGeneration:
                type: integer
              sources:
                description: The sources that reported the addresses.
                items:
                  type: string
                type: array
              cgnat:
                description: Whether carrier-grade NAT blocks inbound IPv4.
                type: boolean
              lastLookup:
                description: When DNS was last asked for the record.
                format: date-time
                type: string
              dnsAddresses:
                description: The addresses that DNS had at that lookup.
                items:
                  type: string
                type: array
              lookupProblem:
                description: Why that lookup could not check an address.
                type: string
              conditions:
                type: array
                items:
                  type: object
                  properties:
                    type:
                      type: string
                    status:
                      type: string
                    reason:
                      type: string
                    message:
                      type: string
                    lastTransitionTime:
                      type: string
                      format: date-time
                    observedGeneration:
                      type: integer
            type: object
