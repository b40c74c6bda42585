from broker.runtime.lazy import import_on_access

__getattr__ = import_on_access(__name__)
