"""The client side of the identity service: the stored login, token refresh and OpenID login flows."""
