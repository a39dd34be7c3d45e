openapi: 3.1.0
info:
  title: Quorate HTTP API
  version: "1"
  description: Keys, watches, configuration and feature flags. Later versions may add fields, headers and parameters.
security: [{}, {token: []}, {certificate: []}]
paths:
  /v1/kv/{key}:
    parameters:
      - {name: key, in: path, required: true, schema: {type: string}, description: Percent-encoded bytes. Slashes need no encoding.}
      - $ref: "#/components/parameters/keyspace"
      - $ref: "#/components/parameters/level"
      - $ref: "#/components/parameters/timeout"
      - $ref: "#/components/parameters/session"
    get:
      operationId: get
      summary: Read a key
      parameters:
        - $ref: "#/components/parameters/revision"
        - {name: format, in: query, schema: {type: string, enum: [raw, json], default: raw}}
        - $ref: "#/components/parameters/ifNoneMatch"
      responses:
        "200":
          description: The value. Counters, sets and maps are always JSON.
          headers: &receipt
            ETag: {schema: {type: string}, description: "Identifies this version. Absent for lists, deletes, single flags, keys at eventual levels, and raw values with siblings."}
            Quorate-Level: {schema: {type: string}, description: The level that was met.}
            Quorate-Rung: {schema: {type: integer}, description: "That level's index in the ladder, from 0."}
            Quorate-Node: {schema: {type: integer}, description: The serving node.}
            Quorate-Region: {schema: {type: string}, description: The serving node's region.}
            Quorate-Revision: {schema: {type: integer, format: int64}, description: The revision that was written or read.}
            Quorate-Staleness-Ms: {schema: {type: integer}, description: An upper bound on the age of the data.}
            Quorate-Tentative: {schema: {type: boolean}, description: Some values are not committed yet.}
            Quorate-Fallback: {schema: {type: string}, description: Why an eventual request may have missed a write.}
            Quorate-Partial: {schema: {type: boolean}, description: No primary took part in the read.}
            Quorate-Siblings: {schema: {type: integer}, description: The number of other concurrent values.}
            Quorate-Deleted: {schema: {type: integer}, description: The number of keys that a delete removed.}
            Quorate-Session: {schema: {type: string}, description: The session token for the next request.}
            Quorate-Context: {schema: {type: string}, description: The causal context for the next write of the key.}
          content:
            application/octet-stream: {schema: {type: string, format: binary}}
            application/json: {schema: {$ref: "#/components/schemas/Entry"}}
        "304": {description: Not modified.}
        default: {$ref: "#/components/responses/Error"}
    put:
      operationId: put
      summary: Write a key
      parameters:
        - {name: ttl, in: query, schema: {type: string}, example: 30s}
        - {name: keep_ttl, in: query, schema: {type: boolean}, description: An existing key keeps its expiry and lease. A missing one needs a TTL. Linearizable only.}
        - {name: If-Match, in: header, schema: {type: string}, description: "The key's ETag, or * if it must exist."}
        - {name: If-None-Match, in: header, schema: {type: string, enum: ["*"]}, description: The key must not exist.}
        - $ref: "#/components/parameters/context"
      requestBody:
        content:
          application/octet-stream: {schema: {type: string, format: binary}}
      responses:
        "204": {description: Written., headers: *receipt}
        default: {$ref: "#/components/responses/Error"}
    patch:
      operationId: touch
      summary: Set a key's TTL, and keep its value
      parameters:
        - {name: ttl, in: query, schema: {type: string}, example: 30s, description: By default the keyspace's TTL.}
      responses:
        "204": {description: The key has the new TTL., headers: *receipt}
        default: {$ref: "#/components/responses/Error"}
    delete:
      operationId: delete
      summary: Delete a key
      parameters:
        - {name: If-Match, in: header, schema: {type: string}, description: The key's ETag.}
        - $ref: "#/components/parameters/context"
      responses:
        "204": {description: The key no longer exists., headers: *receipt}
        default: {$ref: "#/components/responses/Error"}
  /v1/kv:
    get:
      operationId: list
      summary: List one page of keys
      parameters:
        - $ref: "#/components/parameters/keyspace"
        - $ref: "#/components/parameters/level"
        - $ref: "#/components/parameters/timeout"
        - $ref: "#/components/parameters/session"
        - $ref: "#/components/parameters/revision"
        - {name: prefix, in: query, schema: {type: string}}
        - {name: limit, in: query, schema: {type: integer, maximum: 10000, default: 1000}}
        - {name: page, in: query, schema: {type: string}, description: The previous response's next_page.}
        - {name: keys_only, in: query, schema: {type: boolean}}
        - {name: delimiter, in: query, schema: {type: string}, example: /, description: Lists one level below the prefix.}
      responses:
        "200":
          description: Entries in key order.
          headers: *receipt
          content:
            application/json:
              schema:
                type: object
                required: [entries, revision]
                properties:
                  entries: {type: array, items: {$ref: "#/components/schemas/Entry"}}
                  prefixes:
                    type: array
                    description: With a delimiter, the sub-prefixes whose keys were skipped.
                    items: {type: object, properties: {prefix: {type: string}, prefix_base64: {type: string}}}
                  revision: {type: integer, format: int64, description: The snapshot; 0 if there is none.}
                  next_page: {type: string, description: Absent on the last page.}
        default: {$ref: "#/components/responses/Error"}
  /v1/watch:
    get:
      operationId: watch
      summary: Stream changes as server-sent events
      parameters:
        - $ref: "#/components/parameters/keyspace"
        - $ref: "#/components/parameters/timeout"
        - {name: key, in: query, schema: {type: string}}
        - {name: prefix, in: query, schema: {type: string}}
        - {name: from, in: query, schema: {type: integer, format: int64}, description: The first revision; by default the next one.}
        - {name: tentative, in: query, schema: {type: boolean}, description: Include eventual writes before they are committed.}
        - {name: per_range, in: query, schema: {type: boolean}, description: Order changes only within each range. Implied by `tentative`.}
        - {name: Last-Event-ID, in: header, schema: {type: string}, description: Resume after this event.}
      responses:
        "200":
          description: >-
            The data of `message` and `progress` events is a WatchEvent. That of a final `failure` event is an Error.
            A request that accepts `text/event-stream` also gets transient errors at the start as such an event.
          content:
            text/event-stream: {schema: {type: string}}
        default: {$ref: "#/components/responses/Error"}
  /v1/config/{prefix}:
    get:
      operationId: getConfig
      summary: Read all values under a prefix
      parameters:
        - {name: prefix, in: path, required: true, schema: {type: string}}
        - $ref: "#/components/parameters/keyspace"
        - $ref: "#/components/parameters/level"
        - $ref: "#/components/parameters/timeout"
        - $ref: "#/components/parameters/session"
        - {name: layers, in: query, schema: {type: string}, example: "base,env/prod", description: Sub-prefixes to merge; later ones win. The response header Quorate-Empty-Layers names those without keys.}
        - $ref: "#/components/parameters/ifNoneMatch"
      responses:
        "200":
          description: Values by their keys relative to the prefix.
          headers: *receipt
          content:
            application/json: {schema: {type: object, additionalProperties: {type: string}}}
        "304": {description: Not modified.}
        default: {$ref: "#/components/responses/Error"}
  /ofrep/v1/evaluate/flags/{name}:
    parameters: &flagHeaders
      - {name: Quorate-Keyspace, in: header, schema: {type: string, default: default}}
      - {name: Quorate-Flag-Prefix, in: header, schema: {type: string, default: flags/}}
      - {name: Quorate-Level, in: header, schema: {type: string}, example: stale}
    post:
      operationId: evaluateFlag
      summary: Evaluate one flag
      parameters:
        - {name: name, in: path, required: true, schema: {type: string}}
      requestBody: {$ref: "#/components/requestBodies/Context"}
      responses:
        "200": {$ref: "#/components/responses/Evaluation"}
        default: {$ref: "#/components/responses/Evaluation"}
  /ofrep/v1/evaluate/flags:
    parameters: *flagHeaders
    post:
      operationId: evaluateFlags
      summary: Evaluate all flags
      parameters:
        - $ref: "#/components/parameters/ifNoneMatch"
      requestBody: {$ref: "#/components/requestBodies/Context"}
      responses:
        "200":
          description: A result or an error for each flag.
          headers: *receipt
          content:
            application/json:
              schema:
                type: object
                required: [flags]
                properties:
                  flags: {type: array, items: {$ref: "#/components/schemas/Evaluation"}}
        "304": {description: The results have not changed.}
        default: {$ref: "#/components/responses/Evaluation"}
components:
  securitySchemes:
    token: {type: http, scheme: bearer}
    certificate: {type: mutualTLS}
  parameters:
    keyspace: {name: keyspace, in: query, schema: {type: string, default: default}}
    level: {name: level, in: query, schema: {type: string}, example: "linearizable@1s > stale", description: A level or a ladder.}
    timeout: {name: timeout, in: query, schema: {type: string, default: 5s}, description: "For a watch, the time to start it."}
    revision: {name: revision, in: query, schema: {type: integer, format: int64}, description: Read as of this revision.}
    session: {name: Quorate-Session, in: header, schema: {type: string}, description: "From the previous response, or `new` to start a session."}
    context: {name: Quorate-Context, in: header, schema: {type: string}, description: From the read whose values this write replaces.}
    ifNoneMatch: {name: If-None-Match, in: header, schema: {type: string}, description: The ETag of an earlier response.}
  requestBodies:
    Context:
      content:
        application/json:
          schema:
            type: object
            properties:
              context: {type: object, properties: {targetingKey: {type: string}}, additionalProperties: true}
  responses:
    Error:
      description: The request failed. 404 is a missing key or keyspace, and 412 a failed precondition.
      content:
        application/json: {schema: {$ref: "#/components/schemas/Error"}}
    Evaluation:
      description: A flag's result, or an error.
      content:
        application/json: {schema: {$ref: "#/components/schemas/Evaluation"}}
  schemas:
    Entry:
      type: object
      description: Bytes that are not UTF-8 are in the field whose name ends in _base64.
      required: [revision]
      properties:
        key: {type: string}
        key_base64: {type: string}
        value: {type: string}
        value_base64: {type: string}
        revision: {type: integer, format: int64}
        expires_at: {type: integer, format: int64, description: Microseconds since the Unix epoch.}
        siblings: {type: array, items: {$ref: "#/components/schemas/Entry"}}
        sibling_count: {type: integer, description: "In a list, the number of other concurrent values."}
        counter: {type: integer, format: int64, description: The sum. `value` has it as text.}
        set: {type: array, items: {type: string}}
        set_base64: {type: array, items: {type: string}}
        map: {type: object}
        map_base64: {type: object}
    WatchEvent:
      type: object
      required: [complete_revision]
      properties:
        complete_revision: {type: integer, format: int64, description: All changes up to this revision have been sent.}
        skipped: {type: integer, description: Tentative changes that a slow reader has missed.}
        changes:
          type: array
          items:
            allOf:
              - $ref: "#/components/schemas/Entry"
              - {type: object, properties: {type: {type: string, enum: [put, delete]}, tentative: {type: boolean}}}
    Error:
      type: object
      required: [reason, message, effect, details]
      properties:
        reason: {type: string, examples: [KEY_NOT_FOUND, COMPARE_FAILED, NO_MAJORITY]}
        message: {type: string}
        effect: {type: string, enum: [none, applied, unknown]}
        details: {type: object, additionalProperties: {type: string}}
    Evaluation:
      type: object
      properties:
        key: {type: string}
        value: {description: Absent if the caller's default applies.}
        variant: {type: string}
        reason: {type: string}
        errorCode: {type: string}
        errorDetails: {type: string}
