name: Toolchains
description: Puts the compilers and interpreters that .ci/run needs on the PATH.

runs:
  using: composite
  steps:
    - run: rustup update stable
      shell: bash
    - uses: actions/setup-python@v7
      with:
        python-version: "3.15"
    - uses: actions/setup-go@v6
      with:
        go-version: "1.27"
        cache: false
    - uses: actions/setup-node@v6
      with:
        node-version: "26"
    - uses: actions/setup-java@v5
      with:
        distribution: temurin
        java-version: "25"
    - uses: mamba-org/setup-micromamba@v3
      with:
        init-shell: none
    - name: Install Maven
      run: |
        version=3.10.3
        mvn --batch-mode --quiet dependency:unpack -Dartifact="org.apache.maven:apache-maven:$version:tar.gz:bin" \
          -DoutputDirectory=.
        echo "$PWD/apache-maven-$version/bin" >>"$GITHUB_PATH"
      shell: bash
      working-directory: ${{ runner.temp }}
    - name: Install GCC
      run: |
        sudo add-apt-repository --yes ppa:ubuntu-toolchain-r/test
        sudo apt-get install --yes --no-install-recommends gcc-16 g++-16
        sudo ln -sf /usr/bin/gcc-16 /usr/local/bin/gcc
        sudo ln -sf /usr/bin/gcc-16 /usr/local/bin/cc
        sudo ln -sf /usr/bin/g++-16 /usr/local/bin/g++
        sudo ln -sf /usr/bin/g++-16 /usr/local/bin/c++
      shell: bash
