<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0" xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance"
         xsi:schemaLocation="http://maven.apache.org/POM/4.0.0 http://maven.apache.org/xsd/maven-4.0.0.xsd">
  <modelVersion>4.0.0</modelVersion>

  <groupId>postingengine</groupId>
  <artifactId>posting-engine-client</artifactId>
  <version>0.5.0</version>
  <name>Posting engine client</name>
  <description>The Java client of the posting engine, a double-entry ledger server.</description>
  <licenses>
    <license>
      <name>Apache-2.0</name>
    </license>
  </licenses>

  <properties>
    <project.build.sourceEncoding>UTF-8</project.build.sourceEncoding>
    <maven.compiler.release>17</maven.compiler.release>
    <contract.directory>${project.basedir}/../../proto</contract.directory>
    <grpc.version>1.83.1</grpc.version>
    <grpc.transport>grpc-netty-shaded</grpc.transport>
    <protobuf.version>3.25.9</protobuf.version>
  </properties>

  <dependencies>
    <dependency>
      <groupId>com.google.protobuf</groupId>
      <artifactId>protobuf-java</artifactId>
      <version>${protobuf.version}</version>
    </dependency>
    <dependency>
      <groupId>io.grpc</groupId>
      <artifactId>grpc-protobuf</artifactId>
      <version>${grpc.version}</version>
    </dependency>
    <dependency>
      <groupId>io.grpc</groupId>
      <artifactId>grpc-stub</artifactId>
      <version>${grpc.version}</version>
    </dependency>
    <dependency>
      <groupId>io.grpc</groupId>
      <artifactId>${grpc.transport}</artifactId>
      <version>${grpc.version}</version>
      <scope>runtime</scope>
    </dependency>
  </dependencies>

  <build>
    <plugins>
      <plugin>
        <artifactId>maven-compiler-plugin</artifactId>
        <version>3.10.1</version>
      </plugin>
    </plugins>
  </build>

  <!-- Both profiles generate the message classes. They differ in where protoc and the libraries come from. -->
  <profiles>
    <profile>
      <id>download</id>
      <activation>
        <property>
          <name>!debian</name>
        </property>
      </activation>
      <build>
        <plugins>
          <plugin>
            <groupId>kr.motd.maven</groupId>
            <artifactId>os-maven-plugin</artifactId>
            <version>1.7.1</version>
            <executions>
              <execution>
                <phase>initialize</phase>
                <goals>
                  <goal>detect</goal>
                </goals>
              </execution>
            </executions>
          </plugin>
          <plugin>
            <groupId>org.xolstice.maven.plugins</groupId>
            <artifactId>protobuf-maven-plugin</artifactId>
            <version>0.6.1</version>
            <configuration>
              <protocArtifact>com.google.protobuf:protoc:${protobuf.version}:exe:${os.detected.classifier}</protocArtifact>
              <protoSourceRoot>${contract.directory}</protoSourceRoot>
              <includes>
                <include>postingengine/v1/*.proto</include>
              </includes>
            </configuration>
            <executions>
              <execution>
                <goals>
                  <goal>compile</goal>
                </goals>
              </execution>
            </executions>
          </plugin>
        </plugins>
      </build>
    </profile>

    <!-- With -Ddebian, the build uses only Debian's packages and needs no network. README.md gives the command. -->
    <profile>
      <id>debian</id>
      <activation>
        <property>
          <name>debian</name>
        </property>
      </activation>
      <properties>
        <grpc.version>debian</grpc.version>
        <grpc.transport>grpc-netty</grpc.transport>
        <protobuf.version>debian</protobuf.version>
      </properties>
      <build>
        <plugins>
          <plugin>
            <groupId>org.codehaus.mojo</groupId>
            <artifactId>exec-maven-plugin</artifactId>
            <version>3.1.0</version>
            <executions>
              <execution>
                <phase>generate-sources</phase>
                <goals>
                  <goal>exec</goal>
                </goals>
                <configuration>
                  <executable>sh</executable>
                  <workingDirectory>${project.build.directory}/generated-sources/protobuf</workingDirectory>
                  <sourceRoot>${project.build.directory}/generated-sources/protobuf</sourceRoot>
                  <arguments>
                    <argument>-ec</argument>
                    <argument>
                      jar xf /usr/share/java/proto-google-common-protos.jar google/rpc/status.proto
                      test -f /usr/include/google/protobuf/any.proto ||
                        { echo "google/protobuf/any.proto is missing: install libprotobuf-dev"; exit 1; }
                      protoc -I. -I"$0" --java_out=. "$0"/postingengine/v1/*.proto
                    </argument>
                    <argument>${contract.directory}</argument>
                  </arguments>
                </configuration>
              </execution>
            </executions>
          </plugin>
        </plugins>
      </build>
    </profile>
  </profiles>
</project>
