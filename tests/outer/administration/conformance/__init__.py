"""Every answer of the API conforms to the served OpenAPI document, whatever clients have stored. Schemathesis generates the requests.

`--set cases=N` changes their number for each operation.
"""
