"""The `/demo` page, where visitors can kill and start nodes, and run a flash sale."""
