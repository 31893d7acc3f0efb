"""The mode `busy`, in which a request must end while other callers keep its account in doubt."""
