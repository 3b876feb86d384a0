openapi: 3.1.0
info: {title: Shop, version: '1'}
paths:
  /charges:
    post:
      responses:
        '201': {description: "Anything.","headers": {"Idempotency-Expires":{"$ref":"#/components/headers/HoldfastIdempotencyExpires"},"Idempotency-Status":{"$ref":"#/components/headers/HoldfastIdempotencyStatus"},"Idempotent-Replayed":{"$ref":"#/components/headers/HoldfastIdempotentReplayed"}},"x-holdfast-replaces": {"$ref":"#/components/responses/Any","description":"Charged."}}
        4XX: {description: Refused.}
        "400":
          content:
            application/problem+json:
              schema:
                $ref: "#/components/schemas/HoldfastProblem"
          description: Refused.
          x-holdfast-added: true
        "401":
          content:
            application/problem+json:
              schema:
                $ref: "#/components/schemas/HoldfastProblem"
          description: Refused.
          x-holdfast-added: true
        "408":
          content:
            application/problem+json:
              schema:
                $ref: "#/components/schemas/HoldfastProblem"
          description: Refused.
          x-holdfast-added: true
        "409":
          content:
            application/problem+json:
              schema:
                $ref: "#/components/schemas/HoldfastProblem"
          description: Refused.
          headers:
            Retry-After:
              $ref: "#/components/headers/HoldfastRetryAfter"
          x-holdfast-added: true
        "429":
          content:
            application/problem+json:
              schema:
                $ref: "#/components/schemas/HoldfastProblem"
          description: Refused.
          headers:
            Retry-After:
              $ref: "#/components/headers/HoldfastRetryAfter"
          x-holdfast-added: true
        "500":
          $ref: "#/components/responses/Holdfast500"
        "502":
          $ref: "#/components/responses/Holdfast502"
        "503":
          $ref: "#/components/responses/Holdfast503"
        "504":
          $ref: "#/components/responses/Holdfast504"
      parameters:
        - description: "A unique value for each operation, such as a UUID. Send the same key and the same request with every retry: for 1 hour it gets the first response, and is not executed again."
          in: header
          name: Idempotency-Key
          required: true
          schema:
            maxLength: 255
            minLength: 1
            type: string
          x-holdfast-added: true
      x-holdfast:
        keyRequired: true
        retentionSeconds: 3600
components:
  responses:
    Any: {description: Anything.}
    Holdfast500:
      content:
        application/problem+json:
          schema:
            $ref: "#/components/schemas/HoldfastProblem"
      description: "`store-refused`: The store rejects the call of the service."
      x-holdfast-added: true
    Holdfast502:
      content:
        application/problem+json:
          schema:
            $ref: "#/components/schemas/HoldfastProblem"
      description: "`upstream-unreachable`: The service does not accept connections. `upstream-broken`: The connection to the service was lost."
      headers:
        Retry-After:
          $ref: "#/components/headers/HoldfastRetryAfter"
      x-holdfast-added: true
    Holdfast503:
      content:
        application/problem+json:
          schema:
            $ref: "#/components/schemas/HoldfastProblem"
      description: "`in-doubt`: A failed region may have executed the request. `superseded`: This region is behind. `store-unavailable`: The store is not available. `gateway-overloaded`: The service has too many requests."
      headers:
        Retry-After:
          $ref: "#/components/headers/HoldfastRetryAfter"
      x-holdfast-added: true
    Holdfast504:
      content:
        application/problem+json:
          schema:
            $ref: "#/components/schemas/HoldfastProblem"
      description: "`upstream-timeout`: The service did not respond in time."
      x-holdfast-added: true
  headers:
    HoldfastIdempotencyExpires:
      description: When the key is forgotten, in RFC 3339. After that it is executed as a new one.
      schema:
        type: string
      x-holdfast-added: true
    HoldfastIdempotencyStatus:
      description: "`executed` or `replayed` if the response is stored. With any other value, a retry may be executed again."
      schema:
        type: string
      x-holdfast-added: true
    HoldfastIdempotentReplayed:
      description: "`true` if this is the stored response of an earlier request with this key."
      schema:
        type: string
      x-holdfast-added: true
    HoldfastRetryAfter:
      description: The seconds to wait before a retry with the same key.
      schema:
        type: string
      x-holdfast-added: true
  schemas:
    HoldfastProblem:
      description: A refusal that concerns the idempotency key, as in RFC 9457.
      properties:
        code:
          description: "The stable name of the problem, such as `key-reused`."
          type: string
        detail:
          description: What happened, and what to do.
          type: string
        retryable:
          description: Whether a retry with the same key may get another response.
          type: boolean
        status:
          description: The HTTP status.
          type: integer
        title:
          description: A short description.
          type: string
        type:
          description: A URI reference for the kind of problem.
          type: string
      required:
        - type
        - title
        - status
        - detail
        - code
        - retryable
      type: object
      x-holdfast-added: true
