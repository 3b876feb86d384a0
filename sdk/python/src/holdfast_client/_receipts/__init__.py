"""The transactions in which receipts are written, for each way to reach PostgreSQL."""
