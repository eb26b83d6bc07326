"""The functions and classes that `import worldreel` offers."""
