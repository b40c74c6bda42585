"""One handler for each packet type. A handler checks the packet, calls the core and sends the reply."""
