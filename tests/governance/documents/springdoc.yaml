openapi: 3.1.0
info:
  title: Payments
  version: "1.0"
servers:
- url: https://payments.example
paths:
  /v1/charges:
    post:
      tags:
      - payments
      summary: Charges a card
      operationId: createCharge
      requestBody:
        content:
          application/json:
            schema:
              $ref: "#/components/schemas/NewCharge"
        required: true
      responses:
        "201":
          description: The charge
          content:
            application/json:
              schema:
                $ref: "#/components/schemas/Charge"
        "400":
          description: The charge is not valid
          content:
            application/json:
              schema:
                $ref: "#/components/schemas/ApiError"
  /v1/charges/{id}/refunds:
    post:
      tags:
      - payments
      summary: Refunds a charge
      operationId: createRefund
      parameters:
      - name: id
        in: path
        required: true
        schema:
          type: string
      requestBody:
        content:
          application/json:
            schema:
              $ref: "#/components/schemas/NewRefund"
        required: true
      responses:
        "200":
          description: The refund
          content:
            '*/*':
              schema:
                $ref: "#/components/schemas/Refund"
        "400":
          description: The refund is not valid
          content:
            '*/*':
              schema:
                $ref: "#/components/schemas/ApiError"
  /v1/charges/{id}:
    get:
      tags:
      - payments
      operationId: getCharge
      parameters:
      - name: id
        in: path
        required: true
        schema:
          type: string
      responses:
        "200":
          description: OK
          content:
            application/json:
              schema:
                $ref: "#/components/schemas/Charge"
    patch:
      tags:
      - payments
      operationId: updateCharge
      parameters:
      - name: id
        in: path
        required: true
        schema:
          type: string
      requestBody:
        content:
          application/json:
            schema:
              $ref: "#/components/schemas/ChargeChange"
        required: true
      responses:
        "200":
          description: OK
          content:
            application/json:
              schema:
                $ref: "#/components/schemas/Charge"
components:
  schemas:
    NewCharge:
      type: object
      properties:
        cents:
          type: integer
          format: int32
          minimum: 1
        currency:
          type: string
      required:
      - cents
    ApiError:
      type: object
      properties:
        field:
          type: string
        message:
          type: string
      required:
      - field
      - message
    Charge:
      type: object
      properties:
        id:
          type: string
        cents:
          type: integer
          format: int32
        currency:
          type: string
        description:
          type: string
    NewRefund:
      type: object
      properties:
        cents:
          type: integer
          format: int32
    Refund:
      type: object
      properties:
        id:
          type: string
        charge:
          type: string
        cents:
          type: integer
          format: int32
    ChargeChange:
      type: object
      properties:
        description:
          type: string
