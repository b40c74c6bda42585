"""The rules that every front end shares: access, publishing, subscribing and routing."""
