"""The dashboard, the API and the procedures of an operator."""
