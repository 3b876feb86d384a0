"""The middleware without a framework: rules, problems, and the course of a protected request."""
