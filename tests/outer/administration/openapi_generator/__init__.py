"""The clients that OpenAPI Generator makes for Python, TypeScript and Go with the manual's commands work. It needs Java, Node and Go."""
